"""One suite for both clients, against three control nodes and two workers."""

from __future__ import annotations

import contextlib
import itertools
import os
import shutil
import signal
import subprocess
import sys
import threading
import time
import unittest
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from drivers import ROOT, Failure, LossyProxy, Remote, start_driver
from harness import TIMEOUT, Cluster, binary_from_env, wait_for

TOPICS = ["plain", "lossy", "deleted", "direct", "buffered", "offline"]
# The tasks only provide sockets. The drivers use them from outside, so that a test can control each call.
APP = f"""
[flows.main]
entry = ["/bin/sh", "-c", "echo $LONGSHORE_SOCKET > $LONGSHORE_DATA/socket; exec sleep 900"]
ready = "socket"
topics = {TOPICS}
[flows.calc]
entry = ["./calc.py"]
ready = "socket"
[flows.job]
entry = ["/bin/true"]
restart.policy = "never"
[requests.main]
flow = "main"
[requests.square]
flow = "calc"
[requests.shell]
entry = ["/bin/sh"]
"""
CALC = """#!/usr/bin/env python3
import longshore
client = longshore.Client()
client.ready()
for request in client.requests():
    client.reply(request, str(int(request.body) ** 2))
"""
BINARY_VALUE = b"\xff\x00\n"


class Suite(unittest.TestCase):
    command: list[str]
    cluster: Cluster
    sockets: dict[str, Path]
    token: str

    @classmethod
    def setUpClass(cls) -> None:
        binary = binary_from_env("NEW")
        cluster = cls.cluster = Cluster(binary)
        cls.addClassCleanup(cluster.__exit__, None)
        cluster.start([binary] * 3, [binary] * 2)
        for topic in TOPICS:
            cluster.api(f"PUT /v1/topics/{topic}", {})
        (cluster.dir / "suite").mkdir()
        (cluster.dir / "suite/app.toml").write_text(APP)
        (cluster.dir / "suite/calc.py").write_text(CALC)
        (cluster.dir / "suite/calc.py").chmod(0o755)
        shutil.copy(ROOT / "clients/python/longshore/__init__.py", cluster.dir / "suite/longshore.py")
        cls.token = cluster.text("token create outside --scope operate").strip()
        cluster.text("app deploy suite")
        cluster.text("flow start suite")

        def find_socket(worker: str) -> Path:
            files = (cluster.dir / worker).glob
            text = wait_for("a socket", lambda: "".join(it.read_text() for it in files("tasks/*/data/*/socket")))
            return Path(text.strip())

        cls.sockets = {worker: find_socket(worker) for worker in ("w1", "w2")}

    def client(
        self, worker: str = "w1", timeout: float = TIMEOUT, socket: Path | None = None, remote: tuple[str, ...] = ()
    ) -> Remote:
        process = start_driver(self.command, socket or self.sockets[worker], timeout, *remote)
        self.addCleanup(process.communicate)
        self.addCleanup(process.kill)
        return Remote(process)

    def outside(self, timeout: float = TIMEOUT) -> Remote:
        """Returns a client of the control nodes. Nothing listens on its first address."""
        addresses = (f"http://{self.cluster.subnet}.{number}:8138" for number in (9, 3, 2, 1))
        return self.client(timeout=timeout, remote=(self.token, *addresses))

    @contextlib.contextmanager
    def fails(self, code: str, outcome: str = "not_done") -> Iterator[None]:
        with self.assertRaises(Failure) as caught:
            yield
        failure = caught.exception
        self.assertEqual((failure.code, failure.outcome, failure.conflict), (code, outcome, code == "conflict"))

    @contextlib.contextmanager
    def stopped(self, *names: str) -> Iterator[None]:
        nodes = [self.cluster.nodes[name] for name in names]
        for node in nodes:
            node.stop(signal.SIGKILL)
        try:
            yield
        finally:
            for node in nodes:
                node.start()
            for node in nodes:
                node.wait_up()

    def records(self, topic: str, **options: object) -> list[str]:
        pages = iter(self.client("w2").read(topic, follow=False, **options).next, None)
        return [record["value"] for page in pages for record in page["records"]]

    def test_keys_keep_any_name_and_value(self) -> None:
        client = self.client()
        for key in ("watch", "txn", "a b/../ü?#%+"):
            self.assertIsNone(client.get(key))
            revision = client.put(key, BINARY_VALUE)
            entry = {"key": key, "value": "\xff\x00\n", "revision": revision, "lease": None, "stale_seconds": None}
            self.assertEqual(client.get(key), entry)
            listing = client.entries(key)
            self.assertEqual(listing["entries"], [entry])
            # The lock of an earlier test may have expired since the write.
            self.assertGreaterEqual(listing["revision"], revision)
            self.assertEqual([client.delete(key), client.delete(key)], [True, False])
        with self.fails("too_large"):
            client.put("large", "x" * (2**20 + 1))
        with self.fails("invalid"):
            client.put("short-lived", "", ttl=0.5)

    def test_compare_and_swap_refuses_a_stale_revision(self) -> None:
        client = self.client()
        first = client.put("swap", "a", revision=0)
        second = client.put("swap", "b", revision=first)
        for stale in (0, first):
            with self.fails("conflict"):
                client.put("swap", "c", revision=stale)
            with self.fails("conflict"):
                client.delete("swap", revision=stale)
        self.assertTrue(client.delete("swap", revision=second))

    def test_a_listing_has_all_pages(self) -> None:
        client, keys = self.client(), [f"many/{number:04}" for number in range(1100)]
        for start in range(0, len(keys), 100):
            client.txn({"then": [{"put": key, "value": ""} for key in keys[start : start + 100]]})
        self.assertEqual([entry["key"] for entry in client.entries("many/")["entries"]], keys)

    def test_a_watch_continues_a_listing(self) -> None:
        client = self.client()
        revision = client.entries("watched/")["revision"]
        client.put("watched/a", BINARY_VALUE)
        client.delete("watched/a")
        watch = client.watch("watched/", after=revision)
        changes = [(it["kind"], it["key"], it["value"]) for it in (watch.next() for _ in range(3))]
        self.assertEqual(changes, [("start", "", ""), ("put", "watched/a", "\xff\x00\n"), ("delete", "watched/a", "")])

    def test_a_group_reads_from_its_commit(self) -> None:
        client = self.client()
        self.assertEqual(self.records("plain"), [])
        self.assertEqual([client.append("plain", value, key="k")["offset"] for value in ("a", BINARY_VALUE)], [0, 1])
        client.commit("plain", "readers", 0, 1)
        self.assertEqual(self.records("plain", group="readers"), ["\xff\x00\n"])
        with self.fails("forbidden"):
            client.append("undeclared", "a")

    def test_a_read_fails_when_its_topic_is_deleted(self) -> None:
        pages = self.client().read("deleted")
        position = pages.next()["position"]
        self.assertEqual(self.records("deleted", start=position), [])
        self.cluster.api("DELETE /v1/topics/deleted")
        with self.fails("not_found"):
            while True:
                pages.next()
        self.cluster.api("PUT /v1/topics/deleted", {})
        with self.fails("not_found"):
            self.records("deleted", start=position)

    def test_tasks_become_ready_and_answer_requests(self) -> None:
        for worker in self.sockets:
            self.client(worker).ready()
        self.cluster.wait_tasks("suite", "running", "running")
        client = self.client()
        self.assertEqual(client.identity()["node"], "w1")
        requests = client.requests()

        def answer(failed: bool) -> None:
            request = requests.next()
            client.reply({"request": request}, f"hello {request['body']}", failed=failed)

        with ThreadPoolExecutor() as pool:
            for failed in (False, True):
                answered = pool.submit(answer, failed)
                result = wait_for("a reply", lambda: self.ask("Ada"))
                answered.result()
                self.assertEqual(result.returncode != 0, failed)
                self.cluster.nodes["w1"].restart()

    def test_a_client_outside_drives_the_cluster(self) -> None:
        cluster = self.outside()
        cluster.start("suite/calc", instance="calc")
        self.assertEqual(len(cluster.wait("calc")["tasks"]), 2)
        self.assertEqual(cluster.request("suite/square", "12"), "144")
        replies = cluster.map("suite/square", [str(number) for number in range(500)]).collect()
        self.assertEqual(replies, [str(number**2) for number in range(500)])
        self.assertEqual(cluster.request("suite/shell", "echo $LONGSHORE_NODE", node="w2"), "w2\n")
        cluster.start("suite/job", instance="job", on=1)
        self.assertEqual(cluster.wait("job", until="complete")["tasks"][0]["state"], "complete")
        self.cluster.text("flow stop job")
        with self.fails("internal", "done"):
            cluster.wait("job")
        with self.stopped("c3"):
            cluster.put("apps/suite/from-outside", "yes")
            self.assertEqual(cluster.map("suite/square", ["3"], retries=5).collect(), ["9"])
        self.assertEqual(self.client().get("from-outside")["value"], "yes")

    def test_a_map_fails_in_place_of_a_failed_job(self) -> None:
        cluster = self.outside()
        replies = cluster.map("suite/shell", ["sleep 0.5; echo a", "exit 3", "echo c"])
        self.assertEqual(replies.next(), "a\n")
        with self.fails("internal", "done"):
            replies.next()
        with self.fails("not_found"):
            cluster.request("suite/typo")

    def test_a_task_gets_a_large_body_and_learns_of_a_cancellation(self) -> None:
        task, cluster = self.client(), self.outside()
        requests = task.requests()
        with ThreadPoolExecutor() as pool:
            for size in (65_536, 200_000, 3_000_000):
                reply = pool.submit(cluster.request, "suite", "x" * size, node="w1")
                request = requests.next()
                self.assertFalse(task.is_cancelled({"request": request}))
                task.reply({"request": request}, request["body"].upper())
                self.assertTrue(reply.result() == "X" * size)
            result = pool.submit(self.cluster.run, "request --any --where name=w1 suite --timeout 3s")
            self.assertTrue(task.is_cancelled({"request": requests.next()}, wait=True))
            self.assertIn("its task may still be working on it", result.result().stderr)

    def test_an_infinite_timeout_is_allowed(self) -> None:
        self.client(timeout=float("1e999")).put("patient", "yes")

    def ask(self, name: str) -> Any:
        result = self.cluster.run(f"request w1 suite {name}")
        assert f"hello {name}" in result.stdout + result.stderr, result
        return result

    def test_a_write_whose_response_is_lost_takes_effect_once(self) -> None:
        proxy = LossyProxy(self.cluster.dir / "lossy.sock", self.sockets["w1"])
        self.addCleanup(proxy.server_close)
        self.addCleanup(proxy.shutdown)
        client = self.client(socket=proxy.path)
        writes: list[Callable[[], object]] = [
            lambda: client.put("lossy", "a", revision=0),
            lambda: self.assertTrue(client.delete("lossy")),
            lambda: client.append("lossy", "direct"),
            lambda: client.txn({"then": [{"append": "lossy", "value": "txn"}]}),
            lambda: client.buffer("lossy", "buffered"),
            lambda: client.lock("lossy", timeout=0).release(),
        ]
        for write in writes:
            proxy.losses = 2
            write()
            self.assertEqual(proxy.losses, 0)
        client.buffer("lossy", "last")
        wait_for("the outbox", lambda: "last" in self.records("lossy"))
        self.assertEqual(self.records("lossy"), ["direct", "txn", "buffered", "last"])

        proxy.losses = sys.maxsize
        impatient = self.client(socket=proxy.path, timeout=2)

        def write_times_out() -> bool:
            # On a busy machine, the time may run out before the write is even sent.
            with self.assertRaises(Failure) as caught:
                impatient.put("lossy", "b")
            return (caught.exception.code, caught.exception.outcome) == ("unavailable", "unknown")

        wait_for("a write with an unknown outcome", write_times_out)
        with self.fails("unavailable"):
            self.client(socket=self.cluster.dir / "absent.sock", timeout=0.2).put("lossy", "c")

    def test_the_outbox_and_cached_keys_work_without_the_cluster(self) -> None:
        client = self.client()
        client.put("price", "4")
        wait_for("a fresh read", lambda: client.get("price", cached=True)["stale_seconds"] is None)
        with self.stopped("c1", "c2", "c3"):
            wait_for("the worker to notice", lambda: not client.identity()["connected"])
            for _ in range(2):
                client.buffer("offline", "sale", request_id="0" * 25 + "1")
            client.buffer("offline", "last")
            entry = client.get("price", cached=True)
            self.assertEqual((entry["value"], type(entry["stale_seconds"])), ("4", int))
            with self.assertRaises(Failure) as caught:
                self.client(timeout=1).put("price", "5")
            self.assertEqual(caught.exception.outcome, "not_done")
            # The client's own timeout is longer than the driver waits.
            with self.assertRaises(Failure):
                self.client(timeout=2 * TIMEOUT).lock("offline", timeout=1)
        wait_for("the outbox", lambda: "last" in self.records("offline"))
        self.assertEqual(self.records("offline"), ["sale", "last"])

    def test_a_lock_outlives_its_ttl_and_notices_its_deletion(self) -> None:
        lock, rival = self.client().lock("renewed", ttl=12), self.client("w2")
        with self.fails("conflict"):
            rival.lock("renewed", timeout=13)
        self.assertTrue(lock.state()["held"])
        self.cluster.api("DELETE /v1/kv/apps/suite/renewed")
        successor = rival.lock("renewed")
        wait_for("the loss", lambda: lock.state()["lost"])
        lock.release()
        successor.put("guarded", "a")
        successor.release()
        self.assertEqual([successor.state()[field] for field in ("held", "lost")], [False, False])
        self.assertIsNone(rival.get("renewed"))

    def test_a_lock_is_released_at_the_end_of_its_block(self) -> None:
        self.assertTrue(self.client().lock("scoped").leave_block())
        self.assertIsNone(self.client("w2").get("scoped"))

    def test_a_holder_that_is_cut_off_loses_the_lock_first_and_cannot_write(self) -> None:
        lock = self.client().lock("cut-off", ttl=2)
        with self.stopped("w1"):
            successor = self.client("w2").lock("cut-off")
            self.assertFalse(lock.state()["held"])
            wait_for("the loss", lambda: lock.state()["lost"])
        with self.fails("conflict"):
            lock.put("guarded", "late")
        self.assertGreater(successor.state()["revision"], lock.state()["revision"])

    def test_nothing_is_lost_or_repeated_while_the_worker_restarts_and_the_leader_is_killed(self) -> None:
        watch, pages = self.client().watch("sequence"), self.client().read("direct")
        self.assertEqual(watch.next()["kind"], "start")
        pages.next()
        done, written, increments = threading.Event(), [], []

        def write(client: Remote) -> None:
            revision = 0
            for value in itertools.takewhile(lambda _: not done.is_set(), map(str, itertools.count())):
                revision = client.put("sequence", value, revision=revision)
                client.append("direct", value)
                client.buffer("buffered", value)
                written.append(value)

        def increment(client: Remote) -> None:
            while not done.is_set():
                lock = client.lock("counter-lock", ttl=2)
                value = int((client.get("counter") or {"value": 0})["value"]) + 1
                try:
                    lock.put("counter", str(value))
                    increments.append(value)
                except Failure as failure:
                    self.assertTrue(failure.conflict, failure)
                lock.release()
                time.sleep(0.05)

        with ThreadPoolExecutor() as pool:
            loops = [pool.submit(write, self.client())]
            loops += [pool.submit(increment, self.client(worker)) for worker in self.sockets]

            def wait_progress() -> None:
                for results in (written, increments):
                    wait_longer(results, len(results) + 3)

            def wait_longer(results: list[Any], length: int) -> None:
                wait_for("more writes", lambda: len(results) >= length or any(loop.done() for loop in loops))

            try:
                for signum in (signal.SIGTERM, signal.SIGKILL):
                    wait_progress()
                    self.cluster.nodes["w1"].restart(signum=signum)
                wait_progress()
                status = self.cluster.wait_voters(3)
                (leader,) = (it["name"] for it in status["members"] if status["leader"] in (it["id"], it["name"]))
                with self.stopped(leader):
                    wait_progress()
            finally:
                done.set()
            for loop in loops:
                loop.result()

        self.assertEqual(sorted(increments), list(range(1, len(increments) + 1)))
        self.assertEqual([watch.next()["value"] for _ in written], written)
        followed: list[str] = []
        while len(followed) < len(written):
            followed += [record["value"] for record in pages.next()["records"]]
        self.assertEqual(followed, written)
        wait_for("the outbox", lambda: written[-1] in self.records("buffered"))
        self.assertEqual([self.records("direct"), self.records("buffered")], [written, written])


class Python(Suite):
    command = [sys.executable, "-B", str(ROOT / "tests/clients/driver.py")]

    def run_script(self, script: str) -> str:
        env = os.environ | {"LONGSHORE_SOCKET": str(self.sockets["w1"]), "PYTHONPATH": str(ROOT / "clients/python")}
        return subprocess.check_output([sys.executable, "-B", "-c", script], env=env, text=True, timeout=TIMEOUT)

    def test_a_client_and_its_errors_cross_a_fork(self) -> None:
        script = """if True:
            import longshore, multiprocessing
            client = longshore.Client()
            def write(key, revision=None):
                client.put(key, key, revision=revision)
                return client.get(key).value.decode()
            keys = [write("forked")] + [f"forked/{number}" for number in range(100)]
            with multiprocessing.get_context("fork").Pool(4) as pool:
                assert pool.map(write, keys, 1) == keys
                try:
                    pool.apply(write, ("forked", 0))
                except longshore.Conflict as error:
                    print(error.status, error.code, error.outcome)
        """
        self.assertEqual(self.run_script(script), "409 conflict not_done\n")

    def test_a_map_yields_the_replies_before_an_error_of_its_bodies(self) -> None:
        token = self.cluster.text("token create failing-bodies --scope operate")
        script = f"""if True:
            import longshore
            cluster = longshore.Client("http://{self.cluster.subnet}.1:8138", token={token!r})
            try:
                for reply in cluster.map("suite/shell", ("echo %d" % (6 // it) for it in (1, 2, 3, 0))):
                    print(int(reply), end=" ")
            except ZeroDivisionError:
                print("error")
        """
        self.assertEqual(self.run_script(script), "6 3 2 error\n")

    def test_a_watch_passes_on_the_exception_of_a_signal_handler(self) -> None:
        script = """if True:
            import longshore, signal
            def ring(*_):
                raise TimeoutError("own")
            signal.signal(signal.SIGALRM, ring)
            try:
                for _ in longshore.Client().watch("silent"):
                    signal.alarm(1)
            except TimeoutError as error:
                print(error)
        """
        self.assertEqual(self.run_script(script), "own\n")


class JavaScript(Suite):
    command = ["node", str(ROOT / "tests/clients/driver.mjs")]


# Only its subclasses can run.
del Suite
