"""Runs the manual's examples for clients, against the cluster that docs/start/production.md sets up.

The code comes from the pages. Only the hosts and the bucket are replaced, by loopback addresses and a folder.
"""

import re
import secrets
import textwrap
from pathlib import Path

from cluster import ROOT
from lib.checks import expect, expect_equal, wait_until

from .lab import Lab
from .libraries import DRIVERS
from .store import decoded

HOSTS = {f"n{number}.example": f"127.0.0.{number}" for number in (1, 2, 3)}
KEY = "app/greeting"
# The first build compiles Go's standard library and gRPC.
BUILD_SECONDS_MAX = 600


class Manual:
    """The operator's shell. Variables that a block exports stay set for later blocks and programs."""

    def __init__(self, lab: Lab) -> None:
        self.lab, self.machines, self.programs = lab, lab.files / "machines", lab.files / "bin"
        bucket = lab.files / "bucket"
        for folder in (bucket, self.programs):
            folder.mkdir()
        self.names = HOSTS | {"s3://bucket/prefix": f"file://{bucket}"}
        self.install("quorate", Path(str(lab.quorate)))
        path = f"{self.programs}:{lab.environment['PATH']}"
        lab.environment |= {"PATH": path, "BASH_ENV": str(DRIVERS / "machine.sh"), "MACHINES": str(self.machines)}

    def install(self, name: str, program: Path) -> None:
        (self.programs / name).unlink(missing_ok=True)
        (self.programs / name).symlink_to(program)

    def block(self, page: str, words: str, language: str = "sh") -> str:
        """The only block on the page that has these words."""
        text = (ROOT / "docs" / page).read_text()
        blocks = re.findall(rf"^ *```{language}\n(.*?)^ *```", text, re.MULTILINE | re.DOTALL)
        found = [textwrap.dedent(block) for block in blocks if words in block]
        expect_equal(len(found), 1, f"the {language} blocks of docs/{page} with '{words}'")
        block = found[0]
        for name, here in self.names.items():
            block = block.replace(name, here)
        return block

    def shell(self, script: str, stdin: str = "") -> str:
        exported = self.lab.files / "exported"
        output = self.lab.output(["bash", "-euo", "pipefail", "-c", f"{script}\nenv -0 >{exported.name}"], stdin)
        variables = dict(entry.split("=", 1) for entry in exported.read_text().split("\0") if entry)
        self.lab.environment |= {name: value for name, value in variables.items() if name not in ("_", "SHLVL")}
        return output

    def source(self, language: str, name: str) -> Path:
        """Saves a program of docs/use/clients.md."""
        file = self.lab.files / name
        file.write_text(self.block("use/clients.md", KEY, language))
        return file


def set_up_cluster(lab: Lab, manual: Manual) -> None:
    page = "start/production.md"
    manual.shell(manual.block(page, "quorate init"))
    manual.shell(manual.block(page, "scp -rp"))
    for name, address in HOSTS.items():
        machine = manual.machines / address
        lab.output(["env", f"HOME={machine}", "bash", "-eu", "-c", manual.block(page, "install.sh")])
        expect((machine / "enabled").exists(), f"the service on {name} was not enabled")
        lab.store_processes.start(name, [lab.quorate, "serve", "--config", machine / "etc" / "quorate.toml"], lab.environment)
    # The nodes need not be ready before this step, which waits for them.
    manual.shell(manual.block(page, "auth enable"))
    manual.shell(manual.block(page, "backup drill"))


def expect_example(manual: Manual, subject: str, script: str, output: list[str], value: str) -> None:
    manual.lab.step(subject)
    expect_equal(manual.shell(script).split(), output, f"the output of {subject}")
    expect_equal(manual.shell(f"quorate get {KEY}").strip(), value, f"the value after {subject}")
    manual.shell(f"quorate del {KEY}")


def expect_denial(lab: Lab, script: str, message: str) -> None:
    code, output, errors = lab.attempt(["bash", "-eu", "-c", script])
    expect(code != 0 and message in output + errors, f'{script}: expected the error "{message}", got {output}{errors}')


def etcdctl_examples(lab: Lab, manual: Manual) -> None:
    example = manual.block("start/etcd.md", f"put {KEY}")
    for package, release in (("etcd", "3.4"), ("etcd-3.5", "3.5")):
        manual.install("etcdctl", lab.cache.program(package, "etcdctl"))
        expect_example(manual, f"etcdctl {release}", example, ["OK", KEY, "hello", "hello"], "hello")
    expect_denial(lab, "etcdctl put other/key x", "permission denied")
    expect_denial(lab, f"unset ETCDCTL_USER; etcdctl get {KEY}", "user name is empty")


def programs(lab: Lab, manual: Manual) -> None:
    go = lab.cache.folder / "go"
    # Debian's sources are in a GOPATH. There, Go resolves import paths with a version only for a package with a go.mod.
    package = lab.files / "src" / "greeting"
    package.mkdir(parents=True)
    (package / "go.mod").write_text("module greeting\n")
    manual.source("go", "main.go").rename(package / "main.go")
    settings = [f"GOPATH={lab.files}:{go}/usr/share/gocode", f"GOCACHE={go}/build", "GO111MODULE=off", "CGO_ENABLED=0"]
    lab.output(["env", *settings, lab.cache.program("go", "go"), "build", "greeting"], seconds=BUILD_SECONDS_MAX)
    python, java = lab.cache.program("python", "python"), lab.cache.program("java", "java")
    for subject, script, success in (
        ("Go", "./greeting", "true"),
        ("Python", f"'{python}' {manual.source('python', 'greeting.py').name}", "True"),
        ("Java", f"'{java}' {manual.source('java', 'Greeting.java').name}", "true"),
    ):
        expect_example(manual, subject, script, ["hello", success], "hello again")


def mirror_to_etcd(lab: Lab, manual: Manual) -> None:
    lab.step("make-mirror, as the administrator of authentication.md")
    # That page says to skip the first line on a production cluster.
    _, users = manual.block("operate/authentication.md", "auth role set").split("\n", 1)
    password = secrets.token_hex(8)
    manual.shell(users, f"{password}\n")
    manual.shell("quorate put other/key mirrored")
    etcd = lab.start_etcd()
    manual.names["http://etcd.example:2379"] = etcd.urls_leader_first()[0]
    # With 'exec', the lab can stop etcdctl.
    *preparation, command = manual.block("start/etcd.md", "make-mirror").splitlines()
    script = "\n".join([f"cd '{lab.files}'", *preparation, f"exec {command}"])
    mirror = lab.start("mirror", ["bash", "-eu", "-c", script], ADMIN_PASSWORD=password)

    def is_mirrored() -> bool:
        expect(mirror.poll() is None, f"make-mirror exited: {lab.log('mirror')[-1500:]}")
        return [decoded(record["value"]) for record in etcd.prefix("other/").get("kvs", [])] == ["mirrored"]

    wait_until("etcd has the key", is_mirrored)


def run(lab: Lab) -> None:
    manual = Manual(lab)
    lab.step("the commands of production.md")
    set_up_cluster(lab, manual)
    manual.shell(manual.block("use/clients.md", "auth user set"))
    etcdctl_examples(lab, manual)
    programs(lab, manual)
    mirror_to_etcd(lab, manual)
