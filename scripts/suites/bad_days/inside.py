"""The first process in the namespaces of one cluster. It runs a case, and writes the result for runner.py."""

import os
import pickle
import subprocess
import sys
import traceback
from pathlib import Path

from cluster import Failure

from suites.bad_days.case import Outcome, Result, Violation
from suites.bad_days.catalog import CASES
from suites.bad_days.client import RequestError
from suites.bad_days.lab import Lab


def main(request: Path) -> None:
    name, system, settings, outer_mounts = pickle.loads(request.read_bytes())
    request.unlink()
    # A lab mounts over /run and /etc/resolv.conf.
    if os.getpid() != 1 or os.readlink("/proc/self/ns/mnt") == outer_mounts:
        sys.exit("this module needs namespaces of its own; run scripts/bad-days")
    lab = Lab(system, settings, request.parent)
    try:
        CASES[name].body(lab)
        lab.require_no_exit()
        result = Result(Outcome.PASSED, "; ".join(lab.notes))
    except (Violation, Failure, RequestError, OSError, subprocess.SubprocessError) as error:
        traceback.print_exc()
        lab.save_status()
        outcome = Outcome.FAILED if isinstance(error, Violation) else Outcome.ERROR
        result = Result(outcome, "; ".join([str(error)[:400] or repr(error), *lab.notes]))
    request.with_name("result.pickle").write_bytes(pickle.dumps(result))
    # Does not wait for threads that hang in a request. The kernel ends the members.
    os._exit(0)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
