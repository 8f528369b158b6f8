"""Differential cases for exec with unusual input."""

from functools import partial

from tests.compat.oracle.session import Session, case

INSTANCES = "/1.0/instances"
EXEC = INSTANCES + "/dt-1/exec"


@case("container_exec_signal_handling")
def control(t: Session) -> None:
    """Send invalid control messages, which must not affect the command."""
    t.container("dt-1", start=True)
    wait = ["sh", "-c", "trap 'echo told; exit 7' TERM; echo ready; while :; do sleep 0.1; done"]
    nonsense = [
        {"command": "signal", "signal": 999},
        {"command": "signal", "signal": -1},
        {"command": "signal", "signal": 0},
        {"command": "dance"},
        {"command": "window-resize", "args": {"width": "0", "height": "0"}},
        {"command": "window-resize", "args": {"width": "70000", "height": "70000"}},
        {"command": "window-resize", "args": {"width": "-1", "height": "x"}},
        {"command": "window-resize", "args": None},
    ]
    for interactive in (False, True):
        for one in nonsense:
            t.exec("dt-1", wait, interactive=interactive, control=[one, {"command": "signal", "signal": 15}], delay=0.5)


@case("core")
def unusual_requests(t: Session) -> None:
    t.container("dt-1", start=True)

    run = partial(t.exec, "dt-1")
    run(["echo", "ä ö", "", "a b", "'\"$x"])
    run(["sh", "-c", "echo [$A] [$B] [$C]"], environment={"A": "a=b", "B": "", "C": "two\nlines"})
    run(["sh", "-c", "echo $HOME; pwd"], environment={"HOME": "/no/such"})
    run(["sh", "-c", "echo $HOME; pwd"], environment={"HOME": ""})
    run(["sh", "-c", "echo out; exec 1>&-; sleep 0.5; echo err >&2"])
    run(["sh", "-c", "exit 300"])
    run(["sh", "-c", "ulimit -c; umask; cat /proc/self/oom_score_adj; ls /proc/self/fd | wc -l"])
    run(["sh", "-c", "cat /proc/self/status | grep -E '^(Sig|Cap|Groups|Uid|Gid|NoNewPrivs)'"])
    t.POST(
        EXEC,
        {"command": ["sh", "-c", "exit 3"], "wait-for-websocket": False, "record-output": True, "interactive": True},
        opmask=[("op/metadata/output", "keys")],
    )
    t.POST(
        EXEC, {"command": ["sh", "-c", "cat; echo $?"], "record-output": True}, opmask=[("op/metadata/output", "keys")]
    )
    t.POST(EXEC, {"command": [], "wait-for-websocket": False})
    t.POST(EXEC, {"wait-for-websocket": False})
    t.POST(EXEC, {"command": None, "wait-for-websocket": False})
    t.POST(EXEC, {"command": ["true"], "width": "80"})
    t.POST(EXEC, {"command": ["true"], "environment": {"A": 1}})
    t.POST(
        EXEC, {"command": ["id", "-u"], "user": 1000, "record-output": True}, opmask=[("op/metadata/output", "keys")]
    )


@case("core")
def stopped(t: Session) -> None:
    """Stop a container while commands are running in it."""
    t.container("dt-1", start=True)
    r = t.POST(EXEC, {"command": ["sleep", "60"], "wait-for-websocket": False}, wait=False)
    # The response comes before the command has started, and the stop must not overtake it.
    t.quiet("POST", EXEC, {"command": ["sh", "-c", "until grep -qsx sleep /proc/*/comm; do :; done"]})
    t.quiet("PUT", INSTANCES + "/dt-1/state", {"action": "stop", "force": True, "timeout": 0})
    m = t.wait_op(r.operation_url or "/1.0/operations/none")
    t.record(
        "after the stop",
        {"status_code": m.get("status_code"), "return": (m.get("metadata") or {}).get("return")},
        m.get("err"),
    )
