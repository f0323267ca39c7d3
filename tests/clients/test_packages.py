"""Installs each client from a package and from a git URL, and imports it."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

from drivers import ROOT

VERSION = re.findall(r'^version = "(.*)"', (ROOT / "Cargo.toml").read_text(), re.MULTILINE)[0]


class Packages(unittest.TestCase):
    def setUp(self) -> None:
        self.dir = Path(tempfile.mkdtemp())
        self.addCleanup(shutil.rmtree, self.dir)
        # A new repository also has the changes that are not committed yet.
        self.repository = self.dir / "repository"
        shutil.copytree(ROOT / "clients", self.repository / "clients")
        shutil.copy(ROOT / "package.json", self.repository)
        identity = ["-c", "user.name=test", "-c", "user.email=test@example.com"]
        for arguments in (["init"], ["add", "."], [*identity, "commit", "-m", "clients"]):
            self.run_in(self.repository, "git", *arguments)

    def run_in(self, directory: Path, *command: str | Path) -> str:
        result = subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=300, check=False)
        self.assertEqual(result.returncode, 0, result.stdout + result.stderr)
        return result.stdout.strip()

    def test_pip_installs_a_wheel_and_a_git_url(self) -> None:
        self.run_in(self.dir, sys.executable, "-m", "venv", "venv")
        pip = self.dir / "venv/bin/pip"
        self.run_in(self.dir, pip, "wheel", self.repository / "clients/python")
        sources = [f"longshore-{VERSION}-py3-none-any.whl", f"git+file://{self.repository}#subdirectory=clients/python"]
        for number, source in enumerate(sources):
            target = self.dir / f"app-{number}"
            self.run_in(self.dir, pip, "install", "--target", target, source)
            self.assertEqual({it.name for it in target.iterdir()}, {"longshore", f"longshore-{VERSION}.dist-info"})
            self.assertTrue((target / "longshore/py.typed").exists())
            self.run_in(target, sys.executable, "-c", "from longshore import Client; Client('app.sock')")

    def test_npm_installs_a_tarball_and_a_git_url(self) -> None:
        self.run_in(self.dir, "npm", "pack", self.repository / "clients/javascript")
        sources = [f"../longshore-{VERSION}.tgz", f"git+file://{self.repository}"]
        for number, source in enumerate(sources):
            app = self.dir / f"app-{number}"
            app.mkdir()
            (app / "package.json").write_text("{}")
            self.run_in(app, "npm", "install", "--no-audit", source)
            self.assertEqual([it.name for it in app.glob("node_modules/[!.]*")], ["longshore"])
            self.assertEqual(json.loads((app / "node_modules/longshore/package.json").read_text())["version"], VERSION)
            self.assertEqual(len(list(app.glob("node_modules/longshore/**/longshore.d.mts"))), 1)
            script = "import { Client } from 'longshore'; new Client({ socketPath: 'app.sock' })"
            self.run_in(app, "node", "--input-type=module", "-e", script)
