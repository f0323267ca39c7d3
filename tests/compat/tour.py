"""Exercises the releases' commands and routes as a script would, and records or compares each response's shape."""

import contextlib
import json
import re
from collections.abc import Iterator
from socket import create_server

from harness import FIXTURES, RELEASES, Cluster, call, wait_for
from issuer import Issuer, extend_config, mock_issuer
from reboots import short_lived_worker
from shapes import missing_entries, shape

# From this level on, the tour need not wait ten seconds for each rollout.
MIN_READY_LEVEL = 11
# Since 0.10.0, these steps must say what they mean. Every release that runs them has these arguments.
ADDED_ARGUMENTS = {
    "flow start shop/fails --name bad --where name=w1 --arg room=1": " --app-version 2",
}
TXN = {
    "if": [{"key": "t/a", "exists": True}, {"key": "t/none", "absent": True}],
    "then": [{"put": "t/b", "value": "2"}, {"get": "t/a"}, {"delete": "t/b"}],
    "else": [{"get": "t/a"}],
}


def usage(cluster, command=""):
    """Parses `-h` recursively into each command's flags, possible values, defaults and environment variables."""
    text = cluster.text(f"{command} -h")
    entries = re.findall(r"^ {2,6}(?:(-\w), )?(--[\w-]+)( <)?", text, re.MULTILINE)
    flags = {flag + ("=" if value else "") for short, long, value in entries for flag in (short, long) if flag}
    for kind, values in re.findall(r"\[(default|env|possible values): (.*?)(?:=.*?)?\]", " ".join(text.split())):
        # Defaults in prose may be reworded.
        if " " not in values.replace(", ", ""):
            flags |= {f"{kind.split()[0]}:{value}" for value in values.split(", ")}
    commands = {command: flags}
    # Commands are listed under several headings. Unlike in the examples, a column of descriptions follows them.
    for name in re.findall(r"^  ([a-z][\w-]*) {2,}\S", text, re.MULTILINE):
        if name != "help":
            commands |= usage(cluster, f"{command} {name}".strip())
    return commands


def load(name, fixtures):
    return {key: set(words.split()) for key, words in json.loads((fixtures / name).read_text()).items()}


def recorded_shapes(newest):
    """Merges the recorded shapes of all releases up to `newest`. Each release's file holds only its additions."""
    shapes = {}
    for fixtures in (fixtures for release, fixtures in RELEASES.items() if release <= newest):
        for step, words in load("shapes.json", fixtures).items():
            shapes[step] = shapes.get(step, set()) | words
    # No copy has had an expiry since 0.10.0, so the field is always null.
    shapes.get("data list", set()).discard("[].expires:number")
    return shapes


def parse(text):
    """Returns the JSON values in a single document, JSON lines or server-sent events."""
    with contextlib.suppress(ValueError):
        return [json.loads(text)]
    return [json.loads(line) for line in re.findall(r"^(?:data: ?)?(\{.*)$", text, re.MULTILINE)]


class Tour:
    """Runs the steps against a cluster with nodes c1 and w1.

    A step can refer to an earlier result as `{name}`. A ` # TEXT` suffix distinguishes otherwise identical steps.
    """

    def __init__(self, cluster, level, expected=None):
        self.cluster, self.level, self.expected = cluster, level, expected
        self.names = {"dir": cluster.dir, "uri": cluster.uri()}
        self.shapes, self.failures = {}, []

    def run(self):
        first = (self.keys, self.access, self.flows, self.flow_routes, self.fleet, self.nodes, self.local)
        # Later releases only append steps, so that earlier steps always see the same cluster state.
        later = [(5, self.topics), (5, self.operations), (8, self.secrets_and_apply), (8, self.contexts)]
        later += [(9, self.queue), (9, self.services_and_outbox), (9, self.changes_and_data)]
        later += [(10, self.identity), (10, self.rights_and_incidents)]
        later += [(11, self.versions_and_freeze), (11, self.maintenance), (11, self.logins)]
        later += [(12, self.problems_and_site), (12, self.projects), (12, self.absent_worker), (12, self.logouts)]
        later += [(13, self.labels_and_lost_tasks), (13, self.site_dirs)]
        try:
            for part in (*first, *(part for since, part in later if since <= self.level)):
                part()
        except AssertionError as error:
            # A step that has failed is the likely cause.
            error.add_note("\n".join(self.failures))
            raise
        assert not self.failures, "\n".join(self.failures)
        assert self.expected is None or self.expected.keys() == self.shapes.keys(), (
            "the steps changed; re-record `interface`"
        )
        return self.shapes

    def responder(self, step):
        """Only a worker's owner knows its round-trip time."""
        if step in ("node show w1", "GET /v1/nodes/w1", "GET /v1/nodes?where=edge"):
            return self.cluster.json("node show w1")["owner_name"] or "c1"
        if step == "node show w12":
            return self.cluster.json(step)["owner_name"] or "c1"
        return "c1"

    def attempt(self, line, body, settled):
        step = line.partition(" # ")[0].format(**self.names)
        at = self.responder(step)
        if self.level >= MIN_READY_LEVEL and step.startswith(("flow upgrade web", "flow rollback web")):
            step += " --min-ready 0s"
        step += ADDED_ARGUMENTS.get(line, "")
        if step[0].isupper():
            socket = self.names["socket"] if step.startswith("APP ") else self.cluster.nodes[at].socket
            with call(socket, step.removeprefix("APP "), body) as response:
                headers = [name for name in map(str.lower, response.headers) if re.match("x-longshore|etag", name)]
                kind = response.headers.get_content_type()
                facts = {f"status={response.status}", f"type={kind}", *headers}
                # Event streams never close, so read only the first event.
                lines = iter(lambda: response.readline().strip(), b"") if kind == "text/event-stream" else response
                output = text = b"\n".join(lines).decode(errors="replace")
            facts |= set(re.findall(r"^# TYPE (\w+)", text, re.MULTILINE))
        else:
            command, dashes, rest = step.partition(" -- ")
            stdin = body if isinstance(body, str) else ""
            result = self.cluster.run(f"{command} -o json{dashes}{rest}", at=at, stdin=stdin)
            facts = {f"exit={result.returncode}"}
            text = result.stdout
            output = result.stderr + result.stdout
        values = parse(text)
        self.last = values[0] if values else None
        self.shapes[line] = facts.union(*map(shape, values))
        lost = missing_entries(self.expected[line], self.shapes[line], settled) if self.expected else []
        assert not lost, f"{line}: lacks {lost}; output: {output[:500]}"
        return True

    def do(self, *lines, body=None):
        """Runs each step once: `METHOD /path`, `APP METHOD /path` on a task's socket, or a command."""
        for line in lines:
            assert line not in self.shapes, f"duplicate step: {line}"
            try:
                self.attempt(line, body, settled=False)
            except AssertionError as error:
                self.failures.append(str(error))
        return self.last

    def read(self, *lines):
        """Retries each step until its response has every recorded field."""
        assert not self.failures, "\n".join(self.failures)
        for line in lines:
            wait_for("the recorded fields", lambda line=line: self.attempt(line, None, settled=True))

    def keys(self):
        do, read = self.do, self.read
        self.names["revision"] = do("kv put t/a 1")["revision"]
        do("kv cas t/a 2 --revision {revision}", "kv cas t/a 3 --expect 2", "kv cas t/a 4 --revision {revision}")
        (self.cluster.dir / "txn.json").write_text(json.dumps(TXN))
        do("kv txn txn.json", "POST /v1/kv/txn", body=TXN)
        self.names["lease"] = do("kv lease grant 1h")["lease"]
        do("kv put t/leased x --lease {lease}", "kv lease keep {lease}", "POST /v1/leases/{lease}/keep")
        do("PUT /v1/kv/t/bytes", body=b"\xff\x00")
        read("kv get t/a", "kv get t/bytes --local", "kv get t/none", "kv list t/ --limit 9 --after t/")
        read("kv watch t/ --from {revision} --count 1", "kv lease list", "kv lease show {lease}")
        read("GET /v1/kv/t/a?consistency=local", "GET /v1/kv/t/none", "GET /v1/kv?prefix=t/&limit=2")
        read("GET /v1/kv/watch?prefix=t/", "GET /v1/leases", "GET /v1/leases/{lease}")
        do("kv lease revoke {lease}", "kv delete t/a", "DELETE /v1/kv/t/bytes")
        self.names["lease"] = do("POST /v1/leases", body={"ttl_ms": 3600000})["lease"]
        do("DELETE /v1/leases/{lease}", "cluster quota 1GiB", "cluster write-limit 9000", "cluster worker-limit 99")
        read("cluster quota", "GET /v1/cluster/limits")
        do("PUT /v1/cluster/limits", body={"quota": None, "write_limit": None, "worker_limit": None})

    def access(self):
        do, read = self.do, self.read
        do("token create ci --scope operate --expires 90d", "token create ci --scope read")
        do("POST /v1/tokens", body={"name": "api", "scope": "read", "expires_in_ms": None, "uses": None})
        self.names["token"] = do("token create site --scope join --uses 2")["token"]
        do("join {uri} --token {token} --name w9 --labels a=b --exec any --forward 22 --dir joined")
        do("credential create client --name tool --iterations 4096", "credential rotate tool")
        do("credential create worker --name edge --node w8 --iterations 4096")
        read("token list", "credential list", "credential show worker")
        read("GET /v1/tokens", "GET /v1/credentials", "GET /v1/credentials/worker")
        do("credential rotate tool --finish --force", "credential revoke tool", "POST /v1/credentials/edge/revoke")
        do("token revoke ci", "DELETE /v1/tokens/api")

    def flows(self):
        do, read, cluster = self.do, self.read, self.cluster
        do("app deploy apps/ledger --name shop", "flow start shop --dry-run", "flow start none")
        do("flow start shop --name web --on partitions:2 --where name=w1 --arg count=4 --wait")
        cluster.deploy("next", "shop")
        do("flow upgrade web --to 2 --batch 50% --max-failures 1 --deadline 5m", "flow rollback web")
        do("flow pause web --wait", "flow resume web --wait")
        report = cluster.report("web", app="shop")
        self.shapes["environment of a task"] = set(report)
        assert not self.expected or self.expected["environment of a task"] <= set(report), report
        self.names |= {"task": report["LONGSHORE_TASK"], "socket": report["LONGSHORE_SOCKET"]}
        do("APP PUT /v1/kv/t/a", body=b"1")
        do("APP POST /v1/kv/txn", body=TXN)
        read("APP GET /v1/self", "APP GET /v1/status", "APP GET /v1/partitions", "APP GET /v1/kv/t/a")
        read("APP GET /v1/kv?prefix=t/", "APP GET /v1/kv/watch?prefix=t/")
        do("APP DELETE /v1/kv/t/a", "flow start shop/fails --name bad --where name=w1 --arg room=1")
        cluster.wait_tasks("bad", "failed")
        read("app list", "app show shop", "flow list", "flow show web", "flow show none", "task list --node w1")
        read("task show {task}", "task logs web --tail 5", "GET /v1/apps", "GET /v1/apps/shop", "GET /v1/instances")
        read("GET /v1/instances/web", "GET /v1/instances/web/logs?tail=5", "GET /v1/tasks?instance=bad")
        read("GET /v1/tasks/{task}", "GET /v1/tasks/{task}/logs?format=json", "GET /v1/instances/none")
        do("task stop {task}", "task restart {task}", "POST /v1/tasks/{task}/stop", "POST /v1/tasks/{task}/restart")
        do("app remove shop --timeout 1m", "flow stop web --wait", "flow stop bad --wait")

    def flow_routes(self):
        do, cluster = self.do, self.cluster
        start = {"instance": "api", "version": 1, "args": {"count": 5}, "on": "one", "where": "name=w1"}
        do("POST /v1/apps/shop/flows/main", body=start | {"when_lost": "wait", "paused": False, "dry_run": False})
        cluster.wait_tasks("api", "running")
        waves = {"batch": "10%", "max_failures": 0, "deadline_ms": None}
        if self.level >= MIN_READY_LEVEL:
            waves["min_ready_ms"] = 0
        for step, body in (("upgrade", waves | {"to": 2}), ("rollback", waves)):
            do(f"POST /v1/instances/api/{step}", body=body)
            wait_for(step, lambda: cluster.api("GET /v1/instances/api")["upgrade"]["state"] == "complete")
        do("POST /v1/instances/api/pause", "POST /v1/instances/api/resume", "POST /v1/instances/api/stop")
        cluster.text("flow stop api --wait")
        do("PUT /v1/apps", body=(FIXTURES / "boxed.tar").read_bytes())
        do("DELETE /v1/apps/boxed")

    def fleet(self):
        do, root = self.do, self.cluster.dir
        do("request w1 shop hello", "request --all --batch 1 echo 1", "request nobody echo 1", "node info w1")
        do("exec w1 -- sh -c 'echo out; echo err >&2'", "exec --where name=w1 -- sh -c 'exit 3'")
        do("POST /v1/requests", body={"where": "", "app": "shop", "body": "x", "timeout": "60s", "batch": 1})
        do("POST /v1/exec", body={"nodes": ["w1"], "command": ["echo", "hello"], "timeout": 60000})
        do("POST /v1/nodes/w1/request", body={"class": "shop/main", "body": "x", "timeout_ms": 60000})
        assert "größe" in self.cluster.text("exec w1 -- echo größe")
        content = bytes(range(256)) * 4096
        (root / "sent").write_bytes(content)
        do("file send sent w1 --to {dir}/inbox/ --limit-rate 100MiB", "file fetch w1 {dir}/inbox/sent fetched")
        upload = do("PUT /v1/files", body=content)
        target = {"nodes": ["w1"], "to": f"{root}/inbox/", "name": "posted", "mode": 0o644}
        do("POST /v1/files", body=target | {key: upload[key] for key in ("sha256", "size", "holder")})
        assert not self.failures, "\n".join(self.failures)
        assert (root / "fetched").read_bytes() == (root / "inbox/posted").read_bytes() == content
        do("app remove shop")

    def nodes(self):
        do, read = self.do, self.read
        do("node label w1 rack=7 gpu", "node standby w1", "node drain w1 --deadline 5s", "node ready --where rack=7")
        do("PATCH /v1/nodes/w1", "PATCH /v1/nodes?where=rack=7", body={"state": "ready", "labels": {"gpu": None}})
        do("cluster voters 3", "PUT /v1/cluster/voters", body={"voters": 3})
        self.cluster.nodes["w1"].wait_up()
        read("node list", "node show w1", "node show c1", "node show nobody", "cluster status", "cluster members")
        read("cluster events --no-follow", "GET /v1/cluster", "GET /v1/cluster/voters", "GET /v1/events")
        read("GET /v1/nodes?where=edge", "GET /v1/nodes/w1", "GET /livez", "GET /readyz", "GET /metrics")
        for name, step in (("w6", "node remove w6 --force"), ("w7", "DELETE /v1/nodes/w7?force=true")):
            self.cluster.add(name, self.cluster.nodes["w1"].binary).stop()
            wait_for(
                f"{name} to disconnect", lambda name=name: self.cluster.json(f"node show {name}")["state"] != "ready"
            )
            do(step)

    def local(self):
        do = self.do
        do("version", "config check -c w1.toml", "config show -c c1.toml", "doctor -c w1.toml", "discover {uri}")
        do("init other --cluster other --iterations 4096", "app new fresh --template shell", "no-such-command")
        self.names["snapshot"] = FIXTURES / "saved.snap"
        do("snapshot verify {snapshot}", "snapshot restore {snapshot} --data restored")
        do("recover --data restored --accept-lost-writes", "snapshot save tour.snap")

    def topics(self):
        do, read = self.do, self.read
        do("topic quota 256MiB", "topic create jobs --partitions 2 --keep consumed", "topic create jobs")
        do("topic append jobs --key a 1", "topic commit jobs billing start", "topic update jobs --keep 9")
        # The webhook points at the control node, which rejects the message. That still exercises the commands.
        self.names["api"] = f"http://{self.cluster.subnet}.1:8138"
        do("webhook add ops {api}/hook --kind app", "webhook test ops")
        read("topic list", "topic show jobs", "topic show none", "topic quota", "topic read jobs --group billing")
        read("webhook list", "events --kind app")
        do("webhook remove ops", "topic delete-group jobs billing", "topic delete jobs")

    def operations(self):
        do, read, cluster = self.do, self.read, self.cluster
        cluster.deploy("kept", "kept")
        cluster.text("flow start kept --name kept --on one --where name=w1 --wait")
        self.names["request"] = do("request w1 kept hello")["id"]
        read("outcome w1 {request}", "data list", "cluster level", "node waiting")
        do("exec -i w1 -- cat", body="typed")
        do("flow release kept", "flow stop kept --wait", "app remove kept")
        wait_for(
            "the data to be set aside",
            lambda: all(each["copy"] for each in cluster.json("data list") if each["app"] == "kept"),
        )
        cluster.deploy("kept", "kept")
        do("data restore kept w1", "data remove kept w1", "app remove kept --purge", "node admit --all")
        do("credential rekey", "snapshot save bare.snap --no-archives", "snapshot verify tour.snap")

    def secrets_and_apply(self):
        do, read, cluster = self.do, self.read, self.cluster
        cluster.text("kv put apps/till/price 1")
        do("secret put till/db", "secret put till/pin", "secret put till/db --where shop=none", body="hidden")
        do("secret key save tour.key", "secret key load tour.key")
        flow = '[flows.{}]\napp = "apps/till"\nflow = "{}"\nwhere = "name=w1"\n'
        fleet = 'name = "tour"\n' + flow.format("till", "main") + flow.format("dump", "dump") + "[topics.sales]\n"
        (cluster.dir / "fleet.toml").write_text(fleet)
        do("apply -f fleet.toml", "flow run dump --node w1 --wait")
        do("flow update till --arg banner=Sale --dry-run", "flow update till --where edge --auto-rollback --detach")
        read("apply -f fleet.toml --dry-run", "secret list", "app show till", "flow show till", "flow show dump")
        do("secret remove till/db --where shop=none", "flow start till --name fast --on one --lease 6s --dry-run")
        (cluster.dir / "fleet.toml").write_text('name = "tour"\n[topics.sales]\n')
        do("apply -f fleet.toml --prune")

    def contexts(self):
        do, read = self.do, self.read
        do("token create shop --scope join --label shop=7", "token create scraper --scope metrics", "dashboard")
        (self.cluster.dir / "north.token").write_text(do("token create north --scope read --where rack=7")["token"])
        do("context add north --api {api} --token-file north.token", "context use north")
        read("context list", "token list # with labels and a selector")
        do("context use --none", "context remove north")

    def queue(self) -> None:
        do, read = self.do, self.read
        do("file send --queue sent w1 --to {dir}/inbox/queued")
        self.names["entry"] = do("exec --queue w1 --expires 1h -- echo queued")["id"]
        read("queue show {entry} --wait", "queue show {entry}", "queue list", "GET /v1/queue/{entry}")
        do("queue cancel {entry}")

    def services_and_outbox(self) -> None:
        do, read, cluster = self.do, self.read, self.cluster
        do("secret put vault/login --revoke --wait", body="hidden")
        do("secret key rotate", "token create tunnel --scope forward", "node label w1 site=ulm --dry-run")
        for line in ("node label w1 site=ulm", "topic create returns", "app deploy apps/depot"):
            cluster.text(line)
        with create_server(("127.0.0.1", 0)) as unused:
            self.names["port"] = unused.getsockname()[1]
        do("flow start depot/db --name db --on 1 --per site --arg port={port} --wait")
        do("flow start depot --name clerk --batch 50% --auto-rollback --wait")
        self.names["socket"] = cluster.stored_report("clerk", "w1")["SOCKET"]
        do("APP POST /v1/topics/sales/records?buffer=true", body=b"coffee")
        do("APP PUT /v1/delivery", body={"losses": {"dropped": 3}, "drop_cause": "too old"})
        wait_for("the buffered record", lambda: cluster.lines("topic read sales"))
        wait_for("the lost events", lambda: cluster.json("flow show clerk")["tasks"][0]["dropped"])
        read("topic read sales", "app show depot", "service list", "service show depot/stock")
        read("APP GET /v1/services/stock", "task top clerk", "task logs clerk --since 1h --grep started")
        read("GET /v1/search?text=depot")

    def changes_and_data(self) -> None:
        do, read, cluster = self.do, self.read, self.cluster
        do("flow update clerk --window '0 3 29 2 *' --window-length 1s", "flow update clerk --arg banner=Sale")
        read("flow show clerk")
        do("flow rollback clerk --dry-run", "flow promote db")
        for instance in ("clerk", "db"):
            cluster.text(f"flow stop {instance} --wait")
        do("data save clerk w1 clerk.tar", "data load clerk w1 clerk.tar")
        # With a failed task, the exit code does not depend on other problems, such as the machine's disk space.
        cluster.text("flow start depot/fails --name broken")
        cluster.wait_tasks("broken", "failed")
        read("status")
        cluster.text("flow stop broken --wait")

    def identity(self) -> None:
        do, read, cluster = self.do, self.read, self.cluster
        (cluster.dir / "boss.token").write_text(cluster.text("token create boss --scope admin"))
        do("token create deputy --scope read --api {api} --token-file boss.token")
        self.names["token"] = do("token create image --scope join --hold --uses 2")["token"]
        read("token list # with makers")
        do("token revoke boss --cascade")
        settings = {"node.name": "new"} | cluster.join("new", self.names["token"])
        held = cluster.launch("w8", cluster.nodes["w1"].binary, settings=settings)
        wait_for("the held machine", lambda: cluster.json("node waiting"))
        read("node waiting # with a held machine")
        do("node admit new --name w8 --label site=rom")
        # A restart skips the worker's backoff.
        held.restart()
        cluster.nodes.pop("w8").stop()
        wait_for("w8 to disconnect", lambda: cluster.api("GET /v1/nodes/w8")["state"] != "ready")
        do("node remove w8 --revoke")
        do("cluster strict on --dry-run", "PUT /v1/cluster/strict", body={"strict": True, "dry_run": False})
        read("cluster strict", "GET /v1/cluster/strict")
        do("cluster strict off")

    def rights_and_incidents(self) -> None:
        do, read, cluster = self.do, self.read, self.cluster
        for line in ("topic create tips", "topic create news", "app deploy apps/kiosk"):
            cluster.text(line)
        do("flow start kiosk --where name=w1 --wait", "flow start kiosk/backup --name backup --wait")
        self.names["socket"] = cluster.stored_report("kiosk", "w1")["SOCKET"]
        do("APP POST /v1/topics/tips/records", "APP POST /v1/topics/news/records", body=b"thanks")
        read("topic read tips", "app show kiosk", "flow show backup")
        for instance in ("backup", "kiosk"):
            cluster.text(f"flow stop {instance} --wait")
        do("data save kiosk --all --dir saved", "node ready w1 --empty")
        entry = cluster.text("exec --queue w1 -- false")
        cluster.run(f"queue show {entry} --wait")
        do("status ack queue_failed", "POST /v1/problems/ack", body={"kind": "queue_failed", "name": None})

    def versions_and_freeze(self) -> None:
        do, read, cluster = self.do, self.read, self.cluster
        cluster.text("app pack apps/gauge -o gauge.tar")
        archive = (cluster.dir / "gauge.tar").read_bytes()
        do(f"PUT /v1/apps?note=first&commit={'a' * 40}&dirty=true", body=archive)
        do("flow start gauge --where name=w1 --min-ready 0s --freeze stocktaking --wait")
        with (cluster.dir / "apps/gauge/run.sh").open("a") as script:
            script.write("# Version 2.\n")
        do("app deploy apps/gauge --note second")
        do("flow upgrade gauge --freeze name=w1 --dry-run", "flow upgrade gauge --freeze name=w1")
        read("app show gauge", "flow show gauge", "GET /v1/apps/gauge/projects?instance=gauge&where=name=w1")
        self.names["task"] = cluster.json("flow show gauge")["tasks"][0]["task"]
        # Only a Compose project has services, so these are refusals.
        do("task restart {task} --service web", "POST /v1/tasks/{task}/services/web/restart")
        do("flow upgrade gauge --no-freeze")
        cluster.text("flow stop gauge --wait")
        cluster.text("flow start gauge --where name=w1 --paused")
        tasks = "task list --instance gauge"
        wait_for("a reason to wait", lambda: any(task.get("waiting") for task in cluster.json(tasks)))
        read("flow show gauge # with a reason to wait")
        cluster.text("flow stop gauge --wait")
        do("PUT /v1/apps # with adoption and logins", body=(RELEASES[0, 7, 0] / "market.tar").read_bytes())
        read("app show market")

    def maintenance(self) -> None:
        do, read, cluster = self.do, self.read, self.cluster
        with short_lived_worker(cluster, "w12", cluster.nodes["w1"].binary, {}):
            do("node configure w12 --set worker.forward=22 --unset worker.shell --wait")
            cluster.nodes["w12"].wait_up()
            read("node show w12", "GET /v1/nodes/w12/settings")
        configure = {"nodes": ["w12"], "set": {"worker.shell": "true"}, "unset": [], "batch": 1}
        do("POST /v1/queue # settings", body={"configure": configure, "max_failures": 1})
        do("exec --queue w12 --batch 1 --max-failures 1 -- true")
        window = "--window '0 3 29 2 *' --window-length 1s"
        self.names["entry"] = do(f"node reboot w12 --if-required {window} --deadline 20m")["id"]
        read("queue show {entry} # a reboot", "queue list # with maintenance")
        do("queue cancel {entry} # a reboot")
        cluster.text("node remove w12 --force")

    @contextlib.contextmanager
    def provider(self) -> Iterator[Issuer]:
        """Uses a cluster of its own, because a new provider needs a restart, which would disturb the caller's tasks."""
        main, api = self.cluster, self.names["api"]
        with Cluster(main.cli) as cluster, mock_issuer(f"{cluster.subnet}.1", cluster.dir) as issuer:
            cluster.start([main.nodes["c1"].binary])
            extend_config(cluster.nodes["c1"], issuer.config())
            wait_for("the level of logins", lambda: cluster.json("cluster level")["level"] >= self.level)
            self.cluster, self.names["api"] = cluster, f"http://{cluster.subnet}.1:8138"
            yield issuer
        self.cluster, self.names["api"] = main, api

    def logins(self) -> None:
        do, read = self.do, self.read
        with self.provider() as issuer:
            read("GET /v1/login/providers", "config show -c c1.toml # with providers")
            do("POST /v1/login/start", body={"provider": "company", "redirect_uri": "http://localhost:8137/callback"})
            id_token = issuer.id_token("bob", realm={"roles": ["manager"]})
            do("POST /v1/login", body={"id_token": id_token})
            do("POST /v1/login # without a rule", body={"id_token": issuer.id_token("eve")})
            do("context add company --api {api}")
            do("login --api {api} --id-token-file -", body=id_token)
            read("token list # with logins", "context list # with a login")
            do("token revoke company-bob@example.com --cascade")

    def problems_and_site(self) -> None:
        do, read, cluster = self.do, self.read, self.cluster
        cluster.text("flow start gauge --name scale --where name=w1 --min-ready 0s --wait")
        # With a failed task, the exit codes do not depend on other problems, such as the machine's disk space.
        cluster.text("flow start depot/fails --name alarm --where name=w1")
        cluster.wait_tasks("alarm", "failed")
        wait_for("the problem", lambda: cluster.api("GET /v1/tasks?instance=alarm&problems=true"))
        read("flow show alarm", "GET /v1/tasks?instance=alarm&problems=true", "GET /v1/summary/tasks?problems=true")
        read("GET /v1/summary/nodes?problems=true", "GET /v1/summary/instances")
        do("webhook add alerts {api}/hook --kind problem", "webhook remove alerts")
        read("task show scale@w1", "local status -c w1.toml", "local logs alarm -c w1.toml --tail 5")
        do("local restart scale -c w1.toml", "task restart scale@w1")
        cluster.text("flow stop alarm --wait")
        do("flow update scale --arg fails_on=nobody --min-ready 0s", "flow rollback scale --min-ready 0s")
        do("flow rollback scale --dry-run")
        cluster.text("flow stop scale --wait")
        flags = {"batch": "1", "auto_rollback": True}
        do("POST /v1/apps/gauge/flows/main", body={"instance": "scale", "flags": flags, "dry_run": True})
        (cluster.dir / "fleet.toml").write_text('name = "tour"\n[topics.sales]\n')
        do("apply -f fleet.toml --no-retry")

    def projects(self) -> None:
        for app in ("bakery", "pantry"):
            self.do(f"PUT /v1/apps # {app}", body=(RELEASES[0, 8, 0] / f"{app}.tar").read_bytes())
            self.read(f"app show {app}")

    def absent_worker(self) -> None:
        do, read, cluster = self.do, self.read, self.cluster
        with short_lived_worker(cluster, "w13", cluster.nodes["w1"].binary, {}):
            cluster.text("node configure w13 --set worker.shell=true --wait")
            cluster.nodes["w13"].wait_up()
            cluster.text("flow start gauge --name visited --where name=w13 --wait")
            do("task exec visited --where name=w13 -- echo hello")
            cluster.text("flow stop visited --wait")
        read("GET /v1/nodes/w13/settings")
        self.names["entry"] = do("node reboot w13 --force")["id"]
        read("queue show {entry} # a forced reboot")
        cluster.text(f"queue cancel {self.names['entry']}")

        (cluster.dir / "warden.token").write_text(cluster.text("token create warden --scope admin"))
        as_warden = f"--api {self.names['api']} --token-file warden.token"
        cluster.text(f"credential create client --name gate --iterations 4096 {as_warden}")
        cluster.text(f"webhook add gate {self.names['api']}/hook --kind app {as_warden}")
        cluster.text(f"node configure w13 --unset worker.shell {as_warden}")
        do("token revoke warden")
        for line in ("webhook remove gate", "node remove w13 --force"):
            cluster.text(line)

    def logouts(self) -> None:
        with self.provider() as issuer:
            ada, bob = (issuer.id_token(name, realm={"roles": ["manager"]}) for name in ("ada", "bob"))
            self.do("POST /v1/logout", body={"token": self.cluster.api("POST /v1/login", {"id_token": ada})["token"]})
            self.do("POST /v1/login # after a logout", body={"id_token": ada})
            self.cluster.text(f"context add company --api {self.names['api']}")
            self.cluster.text(f"login --api {self.names['api']} --id-token-file -", stdin=bob)
            self.do("logout --api {api}")

    def labels_and_lost_tasks(self) -> None:
        do, read, cluster = self.do, self.read, self.cluster
        for line in ("node label w1 vat=7 color=red counter", "app deploy apps/sign"):
            cluster.text(line)
        cluster.text("flow start sign --where counter --min-ready 0s --wait")
        do("node label w1 vat=8 --dry-run", "node label w1 vat=8 --wait")
        read("flow show sign", "GET /v1/summary/nodes?by=label:site&versions=true")
        before = cluster.stored_report("sign", "w1")
        do("task restart sign@w1 --force")
        cluster.stored_report("sign", "w1", after=before)
        with (cluster.dir / "apps/sign/run.sh").open("a") as script:
            script.write("# Version 2.\n")
        (cluster.dir / "sign.toml").write_text('name = "sign"\n[flows.second]\napp = "apps/sign"\nwhere = "counter"\n')
        do("apply -f sign.toml --dry-run", "node label w1 counter-")
        wait_for("the lost task", lambda: "task_missing" in cluster.run("status -o json").stdout)
        do("status ack task_missing sign")
        cluster.text("flow stop sign --wait")
        do("webhook add alive {api}/hook --kind heartbeat", "webhook remove alive")

    def site_dirs(self) -> None:
        do, read = self.do, self.read
        do("PUT /v1/apps # stall", body=(RELEASES[0, 9, 0] / "stall.tar").read_bytes())
        read("app show stall", "GET /v1/apps/pantry/images")
        do("flow start stall --where name=w1 --dry-run")
