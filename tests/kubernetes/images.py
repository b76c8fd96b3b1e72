"""The images that the pods run, made from the checkout and from this machine's programs."""

import re
import tempfile
from pathlib import Path

from tests.kubernetes.cluster import PAUSE_IMAGE, PROGRAMS
from tests.system.cluster import run
from tests.upgrade import software
from tools.dist import architecture, image, oci
from tools.shell import TOP

CHART = TOP / "deploy/helm/cfs"
CFS, NEXT_CFS = "registry.example/cfs:1", "registry.example/cfs:2"
FIRST_CFS = "registry.example/cfs:0"
POSTGRES = "registry.example/postgres:1"


def build(directory):
    """Write all images into a directory, and return their paths."""
    image.of_checkout(directory / "cfs.tar", CFS)
    _write(directory, PAUSE_IMAGE, _shell(), Cmd=["sleep", "inf"])
    home = max(Path("/usr/lib/postgresql").iterdir(), key=lambda path: int(path.name))
    _write(directory, POSTGRES, _shell() | _postgres(home), Env=[f"PATH=/bin:{home}/bin"])
    for name, program in re.findall(r" (\S+/(csi-\w+):\S+)", (CHART / "values.yaml").read_text()):
        _write(directory, name, {program: PROGRAMS / "bin" / program}, Entrypoint=[f"/{program}"])
    return sorted(directory.glob("*.tar"))


def build_first(directory):
    """Write the image and the chart of release 1.0.0 into a new directory; return their paths."""
    directory.mkdir()
    archive, git = directory.with_suffix(".tar"), ("git", "-c", f"safe.directory={TOP}", "-C", TOP)
    run(*git, "archive", f"--output={archive}", software.PREVIOUS[7])
    run("tar", "-xf", archive, "-C", directory)
    archive.unlink()
    image.of_checkout(archive, FIRST_CFS, code=directory)
    return archive, directory / CHART.relative_to(TOP)


def _write(directory, name, entries, **settings):
    with tempfile.TemporaryDirectory(dir=directory) as work:
        layers = [oci.write_layer(Path(work), entries, compress=False)]
        path = directory / f"{name.rpartition('/')[2].partition(':')[0]}.tar"
        settings = {"Env": ["PATH=/bin"], **settings}
        oci.write_archive(path, name, architecture.native().name, layers, settings)


def _shell():
    busybox, flock = PROGRAMS / "bin/busybox", Path("/usr/bin/flock")
    return {
        **{f"/bin/{name}": oci.Link("busybox") for name in run(busybox, "--list").stdout.split()},
        **_libraries(flock),
        "/bin/busybox": busybox,
        "/bin/flock": flock,
        "/etc/passwd": b"root:x:0:0::/:/bin/sh\npostgres:x:999:999::/:/bin/sh\n",
        "/tmp": oci.Directory(0o1777),
    }


def _postgres(home):
    programs = [home / "bin" / name for name in ("initdb", "postgres", "psql")]
    programs += [home / "lib" / f"{name}.so" for name in ("amcheck", "dict_snowball", "plpgsql")]
    shared = Path("/usr/share/postgresql", home.name).rglob("*")
    files = [*programs, *filter(Path.is_file, shared), Path("/usr/share/zoneinfo/UTC")]
    return {str(path): path for path in files} | _libraries(*programs)


def _libraries(*programs):
    return {path: Path(path) for path in re.findall(r"(/\S+) \(0x", run("ldd", *programs).stdout)}
