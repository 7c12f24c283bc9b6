"""Puts many mutants into one copy of the tree. Each is a second body of its function, behind a switch."""

import os
import pathlib
import re
import shutil
import subprocess
from collections.abc import Callable

TREE = pathlib.Path(__file__).resolve().parents[2]
# A function as rustfmt writes it: indentation, signature, body.
FUNCTION = re.compile(r"^( *)((?:pub(?:\(.*\))? )?(?:async )?fn (?:[^{;]|; )*)\{\n((?s:.*?))^\1\}$", re.M)
CRATE_ROOT = re.compile(r"agent/\w+/src/lib\.rs")


def switch_body(name: str, body: str) -> str:
    """The code that goes in front of a function's own body."""
    return f'if crate::is_mutant("{name}") {{ return {{\n{body}}}; }}\n'


def copy_tree(to: pathlib.Path, edit: Callable[[str, bytes], bytes]) -> None:
    """Copies the tracked files through `edit`. Unchanged files keep their times, so that cargo builds only what changed."""
    files = subprocess.run(["git", "ls-files", "-z"], cwd=TREE, check=True, capture_output=True).stdout
    for name in filter(None, files.decode().split("\0")):
        source, target = TREE / name, to / name
        target.parent.mkdir(parents=True, exist_ok=True)
        if source.is_symlink():
            target.unlink(missing_ok=True)
            target.symlink_to(os.readlink(source))
            continue
        if not source.is_file():
            continue
        content = edit(name, source.read_bytes())
        if not target.exists() or target.read_bytes() != content:
            target.write_bytes(content)
            shutil.copymode(source, target)


def fails(command: list[str], mutant: str, directory: pathlib.Path, log: pathlib.Path, limit: int) -> bool:
    """Runs tests with one mutant, until the first one fails. One that never ends fails after `limit` seconds."""
    env = {**os.environ, "MUTANT": mutant, "RUST_BACKTRACE": "0"}
    with log.open("ab") as out, subprocess.Popen(["timeout", str(limit), *command], cwd=directory, env=env,
                                                 stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as running:
        assert running.stdout
        for line in running.stdout:
            out.write(line)
            if line.endswith(b"... FAILED\n"):
                running.terminate()
        return running.wait() != 0
