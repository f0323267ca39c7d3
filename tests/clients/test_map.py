"""Hands out work with the command line and the examples, on three control nodes and three workers."""

from __future__ import annotations

import gzip
import json
import os
import random
import signal
import subprocess
import sys
import unittest
from pathlib import Path

from drivers import ROOT
from harness import TIMEOUT, Cluster, binary_from_env, wait_for

APP = """
[flows.main]
entry = ["/bin/sh", "-c", "echo start >> {log}; exec sleep 900"]
[requests.cat]
entry = ["/bin/cat"]
[requests.shell]
entry = ["/bin/sh"]
slots = 1
[requests.absent]
entry = ["/no/such/program"]
"""


class Fixture(unittest.TestCase):
    cluster: Cluster
    log: Path

    @classmethod
    def setUpClass(cls) -> None:
        binary = binary_from_env("NEW")
        cluster = cls.cluster = Cluster(binary)
        cls.addClassCleanup(cluster.__exit__, None)
        cluster.start([binary] * 3, [binary] * 3)
        cls.log = cluster.dir / "log"
        cls.log.touch()
        cls.log.chmod(0o666)
        (cluster.dir / "work").mkdir()
        (cluster.dir / "work/app.toml").write_text(APP.format(log=cls.log))
        cluster.text("app deploy work")

    def setUp(self) -> None:
        self.log.write_text("")
        self.dir = self.cluster.dir / self.id().rpartition(".")[2]
        (self.dir / "in").mkdir(parents=True)

    def spawn(self, *args: str | Path) -> subprocess.Popen[bytes]:
        socket = f"unix://{self.cluster.dir}/c1/api.sock"
        env = self.cluster.env | ({} if "--context" in args else {"LONGSHORE_API": socket})
        pipe = subprocess.PIPE
        process = subprocess.Popen(
            [self.cluster.cli, *args], stdin=pipe, stdout=pipe, stderr=pipe, env=env, cwd=self.dir
        )
        self.enterContext(process)
        self.addCleanup(process.kill)
        return process

    def finish(self, process: subprocess.Popen[bytes], stdin: bytes = b"") -> tuple[int, bytes, str]:
        stdout, stderr = process.communicate(stdin, TIMEOUT)
        return process.returncode, stdout, stderr.decode()

    def call(self, *args: str | Path, stdin: bytes = b"") -> tuple[int, bytes, str]:
        return self.finish(self.spawn(*args), stdin)

    def inputs(self, contents: list[bytes]) -> list[Path]:
        paths = [self.dir / f"in/{number}" for number in range(len(contents))]
        for path, content in zip(paths, contents):
            path.write_bytes(content)
        return paths

    def results(self) -> dict[str, bytes]:
        return {path.name: path.read_bytes() for path in self.dir.glob("out/*")}

    def logged(self) -> list[str]:
        return self.log.read_text().split()


class Commands(Fixture):
    def test_bodies_of_any_size_arrive_whole(self) -> None:
        contents = [random.Random(size).randbytes(size) for size in (0, 1, 65_535, 65_536, 131_072, 5_000_000)]
        self.assertEqual(self.call("map", "work/cat", "--out", "out", *self.inputs(contents))[0], 0)
        self.assertEqual(self.results(), {str(number): content for number, content in enumerate(contents)})
        self.assertEqual(self.call("request", "--any", "work/cat", "-", stdin=contents[-1])[:2], (0, contents[-1]))

    def test_a_request_to_a_named_worker_has_the_limit_that_it_names(self) -> None:
        body = bytes(2**20)
        self.assertEqual(self.call("request", "w1", "work/cat", "-", stdin=body)[:2], (0, body + b"\n"))
        self.assertIn("limit of 1048576 bytes", self.call("request", "w1", "work/cat", "-", stdin=body + b"x")[2])

    def test_lines_keep_their_order_as_windows_saves_them(self) -> None:
        text = "\ufeffsleep 1; echo a\r\nprintf b\r\n\r\nexit 3\r\necho c"
        code, stdout, stderr = self.call("map", "work/shell", "--lines", stdin=text.encode())
        self.assertEqual((code, stdout), (1, b"a\nb\n\nc\n"))
        self.assertRegex(stderr, "line 4: on 'w.': work/shell exited with code 3")

    def test_a_failed_file_is_named_and_alone_runs_again(self) -> None:
        files = self.inputs(
            [f"echo {name} >> {self.log}; echo ok".encode() for name in "ab"] + [b"echo half; echo why >&2; exit 7"]
        )
        code, stdout, _ = self.call("map", "work/shell", "--out", "out", "-o", "json", *files)
        (failed,) = (line for line in map(json.loads, stdout.splitlines()) if "error" in line)
        self.assertEqual((code, failed["file"], failed["error"]["exit_code"]), (1, str(files[2]), 7))
        self.assertIn("why", failed["error"]["detail"])
        self.assertEqual(sorted(self.results()), ["0", "1"])
        files[2].write_text("echo mended")
        self.assertEqual(self.call("map", "work/shell", "--out", "out", *files)[0], 0)
        self.assertEqual((self.results()["2"], sorted(self.logged())), (b"mended\n", ["a", "b"]))

    def test_a_retry_goes_to_another_worker(self) -> None:
        job = b'[ "$LONGSHORE_NODE" != w1 ] && sleep 0.05 && echo ok\n'
        self.assertEqual(
            self.call("map", "work/shell", "--lines", "--retries", "1", stdin=job * 20)[:2], (0, b"ok\n" * 20)
        )

    def test_bad_input_is_refused_before_any_job_runs(self) -> None:
        (file,) = self.inputs([f"echo ran >> {self.log}".encode()])
        (self.dir / "0").write_text("")
        cases: list[tuple[int, list[str | Path]]] = [
            (2, ["work/shell", "--out", "out", file, "0"]),
            (2, ["work/shell", "--out", "in", file]),
            (2, ["work/shell", "--out", "out", file, "missing"]),
            (2, ["work/shell", "--out", "out", file, "in"]),
            (3, ["work/shell", "--out", "out", "--where", "gpu", file]),
            (3, ["work/typo", "--out", "out", file]),
        ]
        for expected, args in cases:
            self.assertEqual(self.call("map", *args)[0], expected, args)
        self.assertEqual((self.logged(), (self.dir / "out").exists()), ([], False))
        code, _, stderr = self.call("map", "work/absent", "--out", "out", file)
        self.assertTrue(code == 1 and "cannot run '/no/such/program'" in stderr, stderr)

    def test_callers_share_a_slot_and_none_starves(self) -> None:
        job = f"echo begin >> {self.log}; sleep 0.3; echo end >> {self.log}\n"
        greedy = self.spawn("map", "work/shell", "--lines", "--where", "name=w2")
        assert greedy.stdin
        greedy.stdin.write(job.encode() * 500)
        greedy.stdin.flush()
        wait_for("the first jobs", lambda: len(self.logged()) > 4)
        self.assertEqual(self.call("request", "--any", "--where", "name=w2", "work/shell", job)[0], 0)
        self.assertEqual(self.call("request", "w2", "work/shell", job)[0], 0)
        self.assertIsNone(greedy.poll())
        self.assertNotIn("begin begin", " ".join(self.logged()))

    def test_ctrl_c_kills_the_jobs_and_leaves_no_result(self) -> None:
        process = self.spawn(
            "map", "work/shell", "--out", "out", *self.inputs([f"echo half; echo $$ >> {self.log}; sleep 900".encode()])
        )
        (pid,) = wait_for("the job", self.logged)
        process.send_signal(signal.SIGINT)
        code, _, stderr = self.finish(process)
        self.assertEqual((code, self.results(), "in/0: cancelled" in stderr), (1, {}, True))
        wait_for("the end of the job", lambda: not Path(f"/proc/{pid}").exists())

    def test_a_child_completes_the_reply_after_the_program_has_exited(self) -> None:
        job = b"(sleep 1; echo late) & echo early\n"
        self.assertEqual(self.call("map", "work/shell", "--lines", stdin=job)[:2], (0, b"early\nlate\n"))

    def test_a_timeout_also_ends_a_child_with_its_own_process_group(self) -> None:
        job = f"timeout 900 sh -c 'echo $$ >> {self.log}; exec sleep 900'; true\n".encode()
        process = self.spawn("map", "work/shell", "--lines", "--timeout", "3s")
        assert process.stdin
        process.stdin.write(job)
        process.stdin.flush()
        (pid,) = wait_for("the job", self.logged)
        wait_for("the end of the job", lambda: not Path(f"/proc/{pid}/cwd").exists())

    def test_finished_lines_are_printed_after_ctrl_c(self) -> None:
        process = self.spawn("map", "work/shell", "--lines")
        assert process.stdin and process.stderr
        process.stdin.write(b"sleep 900\necho held\nsleep 2; exit 3\n")
        process.stdin.flush()
        self.assertIn(b"line 3:", process.stderr.readline())
        process.send_signal(signal.SIGINT)
        _, stdout, stderr = self.finish(process)
        self.assertEqual((stdout, "line 1: cancelled" in stderr), (b"held\n", True))

    def test_a_repeated_command_removes_the_partial_results_of_a_killed_one(self) -> None:
        (file,) = self.inputs([b"echo half; sleep 900"])
        process = self.spawn("map", "work/shell", "--out", "out", file)
        wait_for("the partial result", lambda: b"half\n" in self.results().values())
        process.kill()
        process.wait()
        file.write_text("echo whole")
        self.assertEqual(self.call("map", "work/shell", "--out", "out", file)[0], 0)
        self.assertEqual(self.results(), {"0": b"whole\n"})

    def test_a_job_times_out(self) -> None:
        code, _, stderr = self.call("request", "--any", "--timeout", "3s", "work/shell", "sleep 900")
        self.assertTrue(code == 5 and "was stopped" in stderr, stderr)

    def test_a_restart_goes_in_waves_and_is_not_what_a_rollback_undoes(self) -> None:
        self.cluster.text("flow start work --wait")
        self.addCleanup(self.cluster.text, "flow stop work --wait")
        restarted = self.cluster.json("flow restart work --batch 1 --min-ready 1s")
        self.assertEqual((len(self.logged()), restarted["version"], restarted["upgrade"]["wave"]), (6, 1, 3))
        self.assertIn("no previous version", self.cluster.run("flow rollback work").stderr)


class Failures(Fixture):
    def test_no_job_runs_twice_while_a_worker_and_the_control_node_are_killed(self) -> None:
        files = self.inputs(
            [f"echo {number} >> {self.log}; sleep 0.1; echo {number}".encode() for number in range(150)]
        )
        addresses = [f"http://{self.cluster.subnet}.{number}:8138" for number in (3, 1)]
        (self.dir / "token").write_text(self.cluster.text("token create jobs --scope operate"))
        self.assertEqual(self.call("context", "add", "both", "--token-file", "token", "--api", *addresses)[0], 0)
        process = self.spawn("--context", "both", "map", "work/shell", "--out", "out", "-o", "json", *files)
        for count, name in ((15, "w3"), (40, "c3")):
            wait_for("more jobs", lambda count=count: len(self.logged()) > count)
            self.cluster.nodes[name].stop(signal.SIGKILL)
        code, stdout, stderr = self.finish(process)
        for name in ("c3", "w3"):
            self.cluster.nodes[name].start()
            self.cluster.nodes[name].wait_up()
        named = {Path(line["file"]).name for line in map(json.loads, stdout.splitlines()) if "error" in line}
        self.assertEqual(len(self.logged()), len(set(self.logged())))
        expected = {it.name: f"{it.name}\n".encode() for it in files if it.name not in named}
        self.assertEqual(self.results(), expected, stderr)
        self.assertTrue(code == 1 and 0 < len(named) < 50, named)

    def test_the_compress_example_equals_a_local_run(self) -> None:
        self.cluster.text(f"app deploy '{ROOT}/examples/compress'")
        files = sorted((ROOT / "docs/topics").glob("*.md"))
        self.assertEqual(self.call("map", "compress", "--out", "out", "--retries", "2", *files)[0], 0)
        unpacked = {name: gzip.decompress(result) for name, result in self.results().items()}
        self.assertEqual(unpacked, {file.name: file.read_bytes() for file in files})

    def test_a_device_of_the_gateway_example_finds_a_new_gateway(self) -> None:
        self.cluster.text(f"app deploy '{ROOT}/examples/gateway'")
        self.cluster.text("flow start gateway --on partitions:64 --lease 6s --wait")
        self.addCleanup(self.cluster.text, "flow stop gateway")
        env = os.environ | {"LONGSHORE_TOKEN": self.cluster.text("token create meters --scope operate")}
        url = f"http://{self.cluster.subnet}.1:8138"
        command = [sys.executable, "-B", f"{ROOT}/examples/gateway/device.py", "meter-7", url]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=env, text=True) as device:

            def send(value: int) -> str:
                assert device.stdin and device.stdout
                print(value, file=device.stdin, flush=True)
                return str(device.stdout.readline()).strip()

            first = self.cluster.nodes[send(1)]
            first.stop(signal.SIGKILL)
            self.addCleanup(first.wait_up)
            self.addCleanup(first.start)
            second = send(2)
        self.assertIn(second, {"w1", "w2", "w3"} - {first.name})
        self.assertEqual(self.cluster.text("kv get apps/gateway/readings/meter-7").strip(), "2.0")
