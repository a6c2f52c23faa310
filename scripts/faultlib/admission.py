"""Adds a node whose name `member remove` has barred, as an operator would."""

import subprocess
import threading
import time
from collections.abc import Sequence

from faultlib.lab import PEER_PORT, POLL_SECONDS, Lab, Violation

COMMAND_SECONDS_MAX = 30
# Covers a node that is killed or paused while it joins.
ADMISSION_SECONDS_MAX = 120


class Admission:
    """Repeats `member add` until it succeeds. It runs in the background, because the command needs the node to be running."""

    def __init__(self, lab: Lab, name: str, others: Sequence[str]) -> None:
        self.lab, self.name, self.others = lab, name, others
        self.error: str | None = "it did not run"
        self.thread = threading.Thread(target=self.repeat, daemon=True)
        self.thread.start()

    def repeat(self) -> None:
        lab, deadline = self.lab, time.monotonic() + ADMISSION_SECONDS_MAX
        words = [lab.binary, "member", "add", self.name, "--peer-addr", f"{lab.nodes[self.name].address}:{PEER_PORT}"]
        command = [str(word) for word in (*words, "--endpoint", ",".join(lab.urls(self.others)), "--timeout", "10s", *lab.client_flags)]
        while self.error and lab.running() and time.monotonic() < deadline:
            if lab.nodes[self.name].running():
                done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=COMMAND_SECONDS_MAX, check=False)
                self.error = f"exit code {done.returncode}: {done.stderr.strip()}" if done.returncode else None
            time.sleep(POLL_SECONDS)

    def wait(self) -> None:
        self.thread.join()
        if self.error:
            raise Violation(f"'quorate member add {self.name}' did not succeed: {self.error}")
