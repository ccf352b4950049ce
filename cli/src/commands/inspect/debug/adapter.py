"""Extends gdb's debug adapter so that it starts `heddle debug` and can run backwards.

`heddle debug --editor` writes this file. It needs gdb 15 or later.
"""

import importlib
import json
import subprocess
import tempfile
from collections.abc import Sequence
from typing import Any

import gdb
from gdb.dap.events import exec_and_expect_stop

# In some versions, a variable of the package `gdb.dap` hides its module `server`.
server = importlib.import_module("gdb.dap.server")

own_attach = server._commands["attach"]


def start_replay(command: Sequence[str]) -> Any:
    """Starts `heddle debug`, and returns its description of the session."""
    with tempfile.TemporaryFile("a+") as errors:
        until_gdb_ends = ["setpriv", "--pdeathsig", "TERM", *command, "--output=json"]
        replay = subprocess.Popen(until_gdb_ends, stdout=subprocess.PIPE, stderr=errors, text=True)
        text = ""
        session = None
        for line in replay.stdout or []:
            text += line
            if line.rstrip().endswith("}") and not line.startswith(" "):
                session = json.loads(text)
                break
        errors.seek(0)
        notes = errors.read()
    if session is None:
        raise RuntimeError(notes.strip() or "heddle debug ended")
    server.send_event("output", {"category": "console", "output": notes})
    return session


def execute(commands: Sequence[str]) -> None:
    for command in commands:
        gdb.execute(command, to_string=True)


def explain_stop(event: Any) -> None:
    """Tells the user about the stops that the editor has no words for."""
    value = event.details.get("value")
    if isinstance(value, dict):
        text = "Watchpoint: " + ", ".join(f"{key} = {value[key]}" for key in value)
    elif event.details.get("reason", "no-history") != "no-history":
        return
    elif any(point.enabled and point.type != gdb.BP_BREAKPOINT for point in gdb.breakpoints()):
        text = "Reached a watchpoint, or the start or end of the recording."
    else:
        text = "Reached the start or end of the recording."
    server.send_event("output", {"category": "console", "output": text + "\n"})


def attach(*, heddle: Sequence[str], commands: Sequence[str] = (), **_: Any) -> Any:
    # This thread blocks signals, which a child would inherit.
    session = server.send_gdb_with_response(lambda: start_replay(heddle))
    # The adapter connects by itself, and resolves breakpoints before that, so symbols come first.
    after_connecting = ("monitor ", "set scheduler-locking ")
    needs_target = ("target ", "frame", "thread ", *after_connecting)
    early = [command for command in session["gdb_commands"] if not command.startswith(needs_target)]
    late = [command for command in session["gdb_commands"] if command.startswith(after_connecting)]

    def on_first_stop(_: Any) -> None:
        gdb.events.stop.disconnect(on_first_stop)
        gdb.post_event(lambda: execute(late))
        gdb.post_event(lambda: gdb.events.stop.connect(explain_stop))

    def prepare() -> None:
        execute([*early, *commands])
        gdb.events.stop.connect(on_first_stop)

    server.send_gdb_with_response(prepare)
    return own_attach(target=session["socket"])


def step_back(*, granularity: str = "statement", **_: Any) -> None:
    exec_and_expect_stop("reverse-nexti &" if granularity == "instruction" else "reverse-next &")


def reverse_continue(**_: Any) -> None:
    exec_and_expect_stop("reverse-continue &")


def by_instruction_without_line(own_step: Any) -> Any:
    """Wraps a step request. Without a line, gdb's adapter drops the error of the step, and the editor waits for ever."""

    def step(**arguments: Any) -> Any:
        if server.send_gdb_with_response(lambda: gdb.newest_frame().find_sal().symtab is None):
            arguments["granularity"] = "instruction"
        return own_step(**arguments)

    return step


server._commands["attach"] = attach
# A later gdb may have these requests.
if "stepBack" not in server._commands:
    server.capability("supportsStepBack")(server.request("stepBack", response=False)(step_back))
    server.request("reverseContinue", response=False)(reverse_continue)
for name in ("next", "stepIn", "stepBack"):
    server._commands[name] = by_instruction_without_line(server._commands[name])
