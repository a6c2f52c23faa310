"""Shows that the checks which guard every scenario can fail."""

from ..browser import Console
from ..lab import wait_until
from ..registry import scenario


@scenario(short=True)
def every_planted_fault_is_reported(console: Console) -> None:
    page = console.open()
    console.check()
    other_node = console.lab.urls[console.lab.running[1]]
    faults = [
        ("policy violation: require-trusted-types-for", "try { document.body.innerHTML = '<b>'; } catch {}"),
        ("policy violation: connect-src", f"fetch('{other_node}/healthz').catch(() => {{}})"),
        ("page error", "throw new Error('planted')"),
        ("page error", "Promise.reject(new Error('planted'))"),
        ("browser dialog", "alert('planted')"),
        ("missing file", "fetch('planted.js')"),
        ("horizontal overflow", "document.body.style.minWidth = '5000px'"),
        ("request to another origin", f"open('{other_node}/healthz')"),
    ]
    for expected, script in faults:

        def is_reported(expected: str = expected) -> bool:
            console.check_width()
            return any(problem.startswith(expected) for problem in console.problems)

        page.evaluate(f"() => void setTimeout(() => {{ {script} }})")
        wait_until(f'"{expected}" is reported', is_reported)
        console.problems.clear()
    for tab in console.context.pages:
        if tab != page:
            tab.close()
    page.goto("about:blank")
    console.problems.clear()
