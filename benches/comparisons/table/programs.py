"""Builds each of our programs when a section first needs it, unless an option provides it."""

import os
import pathlib
import subprocess

from rig import HERE, ROOT, Options, Rig


def cargo_build(workspace: pathlib.Path, profile: str, package: str) -> pathlib.Path:
    """Returns the directory of the result."""
    subprocess.run(["cargo", "build", "--locked", "--profile", profile, "-p", package],
                   cwd=workspace, check=True)
    return workspace / os.environ.get("CARGO_TARGET_DIR", "target") / profile


def server(options: Options) -> pathlib.Path:
    return options.quorate or cargo_build(ROOT, "dist", "quorate-server") / "quorate"


def rust_echo(options: Options) -> pathlib.Path:
    return options.echo or cargo_build(HERE.parent, "release", "quorate-echo") / "quorate-echo"


def c_echo(options: Options, rig: Rig) -> pathlib.Path:
    prefix = options.c_prefix or rig.directory()
    if not options.c_prefix:
        subprocess.run([ROOT / "c-api/install", prefix], env=os.environ | {"PROFILE": "dist"},
                       stdout=subprocess.DEVNULL, check=True)
    return rig.compile_c("echo", f"-I{prefix}/include", f"-L{prefix}/lib",
                         f"-Wl,-rpath,{prefix}/lib", "-lquorate")
