"""Load-tests examples/chat over HTTP, with a new cluster per case. Exits with 1 if a case fails or misses a limit."""

import argparse
import math
import re
import signal
import sys
import traceback
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from time import monotonic as now
from time import sleep

from chat_cluster import Chat, Link, paced, seconds_until
from harness import wait_for

misses = []


def scaled(count):
    return math.ceil(count * options.scale)


def report(what, value, limit=None):
    verdict = "" if limit is None else f" (limit {limit:g}: {'ok' if value <= limit else 'MISSED'})"
    print(f"  {what}: {round(value, 3)}{verdict}", flush=True)
    if limit is not None and value > limit:
        misses.append(what)


def p99(sent, servers):
    """Returns the p99 latency in seconds from the start of a send until it reaches a live client of every server."""
    wait_for("all messages", lambda: all(seq in server.arrived for seq, *_ in sent for server in servers))
    delays = sorted(max(server.arrived[seq] for server in servers) - started for seq, *_, started in sent)
    return delays[math.ceil(len(delays) * 0.99) - 1]


def delivery(chat):
    for server in chat.start_servers():
        server.watch()
    chat.flood(scaled(1000), 3)
    sleep(2)
    lists, log = [server.list() for server in chat.servers], chat.log()
    report("servers that differ from the topic after 2 s", sum(each != log for each in lists), 0)
    report(f"p99 delivery latency of {len(log)} messages, s", p99(chat.acknowledged, chat.servers), 1)
    sender_latency = max(server.arrived[seq] - started for seq, *_, server, started in chat.acknowledged)
    report("max latency on the sender's server, s", sender_latency, 1)


def new_worker(chat):
    chat.start_servers()
    chat.fill(scaled(10_000))
    log, started = chat.log(), now()
    server = chat.add_server()
    assert server.page("limit=1") == log[-1:] and server.list() == log, "ready without the whole history"
    report(f"time for a new server to list {len(log)} messages, s", now() - started, 10)


def channels(chat):
    servers, count = dict(zip("abc", chat.start_servers())), scaled(1000)
    for name, server in servers.items():
        assert [server.call(f"PUT /channels?channel={name}")[1]["already"] for _ in range(2)] == [False, True]
        chat.flood(count, 6, name)
    chat.converge()
    for name, server in servers.items():
        assert all(server.list(other) == (chat.log(name) if other == name else []) for other in servers)
        report(f"{server.name} lists only channel {name}, messages", len(server.list(name)))
    server, listed = servers["a"], 0
    with paced(scaled(50), lambda: chat.send(chat.servers, "a")):
        for _ in range(scaled(100)):
            server.call("PUT /channels?channel=a")
            assert server.page("channel=a&limit=1")
            server.call("DELETE /channels?channel=a")
            listed += len(server.list("a"))
            # Once the server lists the marker, it has also received the preceding message.
            assert chat.send(chat.servers, "a") and (marker := chat.send(chat.servers))
            seconds_until(lambda: server.list(after=marker - 1), now())
            listed += len(server.list("a"))
    report(f"messages listed after leaving the channel {scaled(100)} times", listed, 0)


def failover(chat):
    servers, delays = chat.start_servers(), []
    with paced(scaled(20), lambda: chat.send(servers)):
        live = servers[0].live(0)
        seen = [next(live)]
        for turn in range(scaled(20)):
            killed = now()
            chat.crash(servers[turn % 3])
            seen += live
            live = servers[(turn + 1) % 3].live(seen[-1][0])
            seen.append(next(live))
            delays.append(now() - killed)
            chat.restart_worker(servers[turn % 3])
    log = chat.converge()
    while seen[-1] < log[-1]:
        seen.append(next(live))
    assert seen == log, "the client saw a gap or a duplicate"
    report(f"max failover time over {len(delays)} kills, s", max(delays), 5)


def scale_and_roll(chat):
    chat.start_servers()
    reading = paced(scaled(50), lambda: chat.pick(chat.healthy).call("GET /messages?limit=100")[0])
    with chat.balancer(), reading as reads, paced(scaled(20), lambda: chat.send(chat.healthy)) as sends:
        started = now()
        for _ in range(scaled(7)):
            chat.add_server()
        (chat.dir / "examples/chat/web/chat.css").write_text("v2")
        chat.text("app deploy examples/chat")
        chat.text("flow upgrade chat --batch 1")
        assert all(server.open("GET /chat.css").read() == b"v2" for server in chat.servers)
        with ThreadPoolExecutor(8) as pool:
            list(pool.map(lambda server: chat.text(f"node drain {server.name}"), chat.servers[2:]))
        wait_for("two servers", lambda: not any(server.call("GET /health")[0] for server in chat.servers[2:]))
        sleep(2)
    report(f"time to scale from 3 to {len(chat.servers)} workers, upgrade, and scale to 2, s", now() - started)
    report(f"failed reads of {len(reads)}", len(reads) - reads.count(200), 0)
    report(f"failed sends of {len(sends)}", sends.count(None))
    del chat.servers[2:]
    chat.converge()


def no_control_nodes(chat):
    servers, log = chat.start_servers(), chat.converge()

    def time_rejected_send():
        started, (status, body) = now(), chat.pick(servers).call("POST /messages", {"text": "refused"})
        assert status == 503 and body["error"], body
        return now() - started

    for control in chat.controls:
        control.stop(signal.SIGKILL)
    with paced(5, time_rejected_send) as delays:
        stale = seconds_until(lambda: all(server.call("GET /messages")[1]["stale"] for server in servers), now())
        assert all(server.list() == log for server in servers)
    report("time until reads are marked stale, s", stale, 5)
    report(f"max time to fail over {len(delays)} sends, s", max(delays), 5)


def network_partition(chat):
    links = [Link(chat.subnet) for _ in range(3)]
    first, *others = servers = chat.start_servers(links=links)
    for server in servers:
        server.watch()
    with chat.balancer(), paced(scaled(20), lambda: chat.send(others)):
        links[0].up.clear()
        cut_at = now()
        report("time until the server is not ready, s", seconds_until(lambda: not first.is_ready(), cut_at), 5)
        report("time until the balancer removes it, s", seconds_until(lambda: first not in chat.healthy, cut_at))
        assert first.call("GET /health")[0] == 200
    for link in links:
        link.up.clear()
    cut_at = now()
    assert not chat.send(others), "a send was acknowledged while all links were down"
    report("time until a send fails, s", now() - cut_at, 5)
    for control in chat.controls:
        control.stop(signal.SIGKILL)
    for control in chat.controls:
        control.start()
    chat.wait_voters(3)
    sleep(max(0, cut_at + scaled(30) - now()))
    for link in links:
        link.up.set()
    healed_at = now()
    seq = wait_for("a successful send", lambda: chat.send(servers))
    resumed = seconds_until(lambda: all(seq in server.arrived for server in servers), healed_at)
    report(f"time to deliver a new message after a {healed_at - cut_at:.0f} s partition, s", resumed, 10)
    assert list(first.arrived)[:seq] == list(range(1, seq + 1)), "missed messages were not backfilled"
    chat.converge()


def frozen_worker(chat):
    frozen, *others = chat.start_servers()

    def traffic(seconds):
        before = len(chat.acknowledged)
        with paced(scaled(100), lambda: chat.send(others)) as sends:
            sleep(scaled(seconds))
        report(f"failed sends of {len(sends)}", sends.count(None), 0)
        return p99(chat.acknowledged[before:], others)

    def memory():
        texts = [Path(f"/proc/{control.process.pid}/status").read_text() for control in chat.controls]
        return [int(re.search(r"VmRSS:\s*(\d+)", text)[1]) / 1024 for text in texts]

    for server in others:
        server.watch()
    report("baseline p99, s", baseline := traffic(20))
    before, process = memory(), chat.nodes[frozen.name].process
    process.send_signal(signal.SIGSTOP)
    report("p99 of the others, s", traffic(60), 2 * baseline)
    report("max RSS growth of a control node, MiB", max(new - old for old, new in zip(before, memory())), 32)
    last = chat.log()[-1:]
    process.send_signal(signal.SIGCONT)
    report(
        "time until the frozen worker has caught up, s",
        seconds_until(lambda: frozen.page("limit=1") == last, now()),
        10,
    )
    chat.converge()


def long_history(chat):
    (server,), count, delays = chat.start_servers(1), 1000 * scaled(1000), []
    started = now()
    chat.fill(count)
    report(
        f"time to append and replicate {count} messages, s",
        seconds_until(lambda: server.list(after=count - 1), started),
    )
    for query in ["limit=1000", f"after={count - 1000}"] * 10:
        started, page = now(), server.page(query)
        delays.append(now() - started)
        assert page == [(number + 1, f"old {number}") for number in range(count - 1000, count)]
    report("slowest of 20 reads of the last 1000, s", max(delays), 0.2)
    assert server.call("DELETE /messages")[0] == 405 and server.list("unknown") == []


def burst(chat):
    servers, count, end = chat.start_servers(), scaled(20_000), 0
    for trial in range(options.trials):
        chat.acknowledged.clear()
        with ThreadPoolExecutor(1) as pool:
            started, flood = now(), pool.submit(chat.flood, count, 24)
            seconds_until(lambda: len(chat.acknowledged) >= count / 2, started)
            chat.crash(servers[trial % 3])
            chat.restart_worker(servers[trial % 3])
            ready_at = len(chat.acknowledged)
            flood.result()
        rate = count / (now() - started)
        end = chat.converge(end)[-1][0]
        report(f"trial {trial + 1} equals the topic; ready again at {ready_at} of {count}; messages/s", round(rate))


CASES = [delivery, new_worker, channels, failover, scale_and_roll]
CASES += [no_control_nodes, network_partition, frozen_worker, long_history, burst]
by_name = {case.__name__: case for case in CASES}
parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("binary", type=Path)
parser.add_argument("cases", nargs="*", help=f"all by default: {', '.join(by_name)}")
parser.add_argument("--scale", type=float, default=1, help="multiplies counts, rates and durations")
parser.add_argument("--trials", type=int, default=10, help="number of trials in the burst case")
options = parser.parse_intermixed_args()
if unknown := set(options.cases) - set(by_name):
    parser.error(f"no such case: {', '.join(unknown)}")
for name in options.cases or by_name:
    print(name, flush=True)
    try:
        with Chat(options.binary.resolve(strict=True)) as cluster:
            by_name[name](cluster)
    except Exception:
        traceback.print_exc()
        misses.append(name)
sys.exit(f"failed: {'; '.join(misses)}" if misses else 0)
