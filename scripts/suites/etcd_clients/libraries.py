"""Client libraries. Each has a driver program that checks the API, and then writes continuously while the leader may be killed.

A driver takes the members' URLs, the leader first. It prints "writing", and finishes after a line on its standard input.
"""

import subprocess
from pathlib import Path

from lib.checks import WAIT_SECONDS, expect

from .deployment import Deployment
from .lab import Lab

DRIVERS = Path(__file__).parent / "drivers"
TOKEN_TTL_SECONDS = 10
SHORT_TOKENS = Deployment(authentication=True, flags=(f"--auth-token-ttl={TOKEN_TTL_SECONDS}",))


def drive(lab: Lab, *command: Path) -> None:
    log = lab.folder / "driver.log"
    arguments = [*map(str, command), *lab.store.urls_leader_first()]
    environment = lab.environment | {"PYTHONDONTWRITEBYTECODE": "1"}
    with (
        log.open("w") as errors,
        subprocess.Popen(arguments, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=errors, env=environment) as driver,
    ):
        try:
            if driver.stdout and driver.stdout.readline() == b"writing\n":
                with lab.leader_down():
                    pass
            driver.communicate(b"finish\n", timeout=WAIT_SECONDS)
        finally:
            driver.kill()
    expect(driver.returncode == 0, f"the driver exited with {driver.returncode}:\n{log.read_text()[-2000:]}")


def run_rust(lab: Lab) -> None:
    drive(lab, lab.cache.program("rust", "etcd-rust-client"))


def run_aetcd(lab: Lab) -> None:
    drive(lab, lab.cache.program("python", "python"), DRIVERS / "with_aetcd.py")


def run_aetcd_token(lab: Lab) -> None:
    password = lab.deployed_store().add_user("app", "app/")
    driver = [lab.cache.program("python", "python"), DRIVERS / "with_aetcd_token.py"]
    lab.output([*driver, TOKEN_TTL_SECONDS, password, *lab.store.urls.values()])


def run_etcd3gw(lab: Lab) -> None:
    drive(lab, lab.cache.program("python", "python"), DRIVERS / "with_etcd3gw.py")
