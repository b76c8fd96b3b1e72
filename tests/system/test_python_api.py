"""The Python API on a real cluster, compared with a mount and with the local file system."""

import errno
import gc
import os
import pickle
import random
import re
import stat
import sys
import tarfile
import textwrap
import zipfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

import fsspec
import pytest
import trio
from fsspec.tests import abstract

import cfs
from cfs.core.errors import CfsError, Refused
from tests.system.cluster import LENIENT, make_accessible, run, until

TOP = Path(__file__).parents[2]
OPTIONS = ("--meta", 1, "--storage", 3, "--shards", 2)
GROUPS = 16


@pytest.fixture(scope="module")
def client(cluster):
    with cfs.connect(cluster.state) as connected:
        yield connected


def python(directory, program):
    environment = {**os.environ, "CFS_DIR": str(directory)}
    result = run(sys.executable, "-c", textwrap.dedent(program), env=environment)
    assert result.stderr == ""
    return result.stdout


def outcome(function, *arguments):
    try:
        return function(*arguments)
    except OSError as error:
        return errno.errorcode.get(error.errno, "unsupported")


def test_the_examples_of_the_manual_run_and_print_nothing(cluster):
    examples = re.findall(r"```python\n(.*?)```", (TOP / "docs/python.md").read_text(), re.DOTALL)
    (analysis,) = (TOP / ".venv/clients/lib").glob("*/site-packages")
    preamble = f"import sys; sys.path.append({str(analysis)!r})"
    assert python(cluster.state, "\n".join([preamble, *examples])) == ""
    assert (cluster.mount / "reports/daily/total.txt").read_text() == "42\n"
    assert (cluster.mount / "data/x.parquet").read_bytes().startswith(b"PAR1")
    assert (cluster.mount / "greeting").read_bytes() == b"hello, world"


def test_random_path_operations_match_the_local_file_system(client, tmp_path):
    def use(opener, path, mode):
        with opener(path, mode) as file:
            return file.read() if mode == "rb" else (file.write(b"xy"), file.tell())

    def step(system, opener, top, seed):
        rng = random.Random(seed)
        names = ["a", "b", "c", "a/a", "a/b", "b/a", "a/a/c", "./c", "a/.", "x" * 256]
        path, other = (f"{top}/{rng.choice(names)}" for _ in range(2))
        operations = [
            lambda: system.mkdir(path),
            lambda: system.rmdir(path),
            lambda: system.remove(path),
            lambda: system.rename(path[: len(str(top)) + 9], other[: len(str(top)) + 9]),
            lambda: system.symlink(rng.choice("abc"), path),
            lambda: system.readlink(path),
            lambda: sorted(system.listdir(path)),
            lambda: system.stat(path + rng.choice(["", "/", "/../a"])).st_mode,
            lambda: use(opener, path, rng.choice(["rb", "wb", "ab", "xb", "r+b"])),
        ]
        return outcome(rng.choice(operations))

    client.makedirs("/model/top")
    (tmp_path / "top").mkdir()
    for seed in range(1500):
        expected = step(os, open, tmp_path / "top", seed)
        assert step(client, client.open, "/model/top", seed) == expected, seed


def test_archives_written_by_threads_are_read_on_a_mount(client, cluster):
    def archive(number):
        data = random.Random(number).randbytes(1_500_000)
        client.makedirs("/threads/zip", exist_ok=True)
        with (
            client.open(f"/threads/zip/{number}", "w+b") as file,
            zipfile.ZipFile(file, "w") as out,
        ):
            out.writestr("data", data)
        client.copyfile(f"/threads/zip/{number}", f"/threads/{number}")
        with zipfile.ZipFile(cluster.mount / f"threads/{number}") as copy:
            return copy.read("data") == data

    with ThreadPoolExecutor(4) as pool:
        assert all(pool.map(archive, range(8)))
    run("tar", "-cf", cluster.mount / "all.tar", "-C", cluster.mount / "threads", "zip")
    with client.open("/all.tar", "rb") as file, tarfile.open(fileobj=file) as packed:
        assert len(packed.getnames()) == 9


def test_forked_workers_have_their_own_sessions(cluster):
    program = """
        import cfs, multiprocessing, warnings
        warnings.simplefilter("ignore", DeprecationWarning)
        fs = cfs.connect()
        with fs.open("/digits", "w") as file:
            file.write("0123456789")
        digits = fs.open("/digits", "rb", buffering=0)
        unclosed = fs.open("/unclosed", "w")
        unclosed.write("once")

        def work(pickled, number):
            digits.seek(number)
            with (fs, pickled)[number % 2].open("/appended", "ab") as file:
                file.write(digits.read(1))

        pool = multiprocessing.get_context("fork").Pool(2)
        pool.starmap(work, [(fs, number) for number in range(10)])
        pool.close()
        pool.join()
        print("".join(sorted(fs.open("/appended").read())), digits.tell())
    """
    assert python(cluster.state, program) == "0123456789 0\n"
    assert (cluster.mount / "unclosed").read_text() == "once"


def test_a_closed_file_survives_an_exit_without_cleanup(cluster):
    program = """
        import cfs, os
        fs = cfs.connect()
        with fs.open("/killed/new", "w") as file:
            file.write("kept")
        fs.rename("/killed/new", "/killed/final")
        os._exit(0)
    """
    (cluster.mount / "killed").mkdir()
    python(cluster.state, program)
    assert (cluster.mount / "killed/final").read_text() == "kept"


@pytest.mark.parametrize(("mode", "buffering"), [("w", -1), ("ab", 4096), ("w+b", 4096), ("wb", 0)])
def test_signals_lose_and_repeat_no_write(cluster, mode, buffering):
    """An interrupted write may be in the file or not. Every other one is there once, in order."""
    program = f"""
        import cfs, random, signal
        def interrupt(*_):
            global armed
            if armed:
                armed = False
                raise KeyboardInterrupt
        armed, rng = False, random.Random(1)
        signal.signal(signal.SIGALRM, interrupt)
        with cfs.connect() as fs, fs.open("/signals-{mode}", "{mode}", {buffering}) as file:
            signal.setitimer(signal.ITIMER_REAL, 0.0007, 0.0007)
            for number in range(1500):
                line = "%d %s\\n" % (number, "x" * rng.choice([10, 3000, 9000]))
                line = line.encode() if "b" in "{mode}" else line
                try:
                    armed = True
                    file.write(line)
                    armed = False
                except KeyboardInterrupt:
                    print(number)
            signal.setitimer(signal.ITIMER_REAL, 0)
    """
    interrupted = set(map(int, python(cluster.state, program).split()))
    lines = [line.split() for line in (cluster.mount / f"signals-{mode}").read_text().splitlines()]
    numbers = [int(number) for number, _ in lines]
    assert interrupted
    assert numbers == sorted(set(numbers))
    assert set(numbers) | interrupted == set(range(1500))
    assert {len(text) for _, text in lines} == {10, 3000, 9000}


def test_wrapped_files_that_are_left_open_are_complete_after_exit(cluster):
    program = """
        import cfs, fsspec, io
        files = [
            fsspec.filesystem("cfs").open("/left/0", "w"),
            fsspec.open("cfs:///left/1", "w").open(),
            io.TextIOWrapper(cfs.connect().open("/left/2", "wb")),
            fsspec.filesystem("cfs").open("/left/3.gz", "w", compression="gzip"),
            fsspec.open("cfs:///left/4.xz", "wt", compression="xz").open(),
        ]
        for file in files:
            file.write("kept")
    """
    python(cluster.state, program)
    left = fsspec.open_files(f"{cluster.mount}/left/*", "r", compression="infer")
    with left as files:
        assert [file.read() for file in files] == ["kept"] * 5


@pytest.mark.acceptance
def test_zarr_xarray_and_dask(cluster, tmp_path):
    (analysis,) = (TOP / ".venv/clients/lib").glob("*/site-packages")
    program = (TOP / "tests/system/array_programs.py").read_text()
    script = tmp_path / "arrays.py"  # worker processes import it again
    script.write_text(f"import sys; sys.path.append({str(analysis)!r})\n{program}")
    environment = {**os.environ, "CFS_DIR": str(cluster.state)}
    done = run(sys.executable, script, cluster.mount, env=environment, timeout=120 * LENIENT)
    assert done.stdout.endswith("done\n")


def test_a_file_collected_on_the_client_thread_is_flushed(client, cluster):
    files = [client.open("/forgotten", "w+")]
    files[0].write("kept")

    async def collect():
        files.clear()
        gc.collect()

    client._connection.thread().call(collect)
    until(lambda: (cluster.mount / "forgotten").read_text() == "kept", seconds=20, what="the flush")


def test_an_ordinary_user_has_the_permissions_of_a_mount(cluster, tmp_path):
    identity = tmp_path / "identity"
    cluster.join("program", directory=identity)
    run("chown", "-R", "4001", identity)
    make_accessible(identity)
    top = cluster.mount / "users"
    (top / "private").mkdir(0o700, parents=True)
    top.chmod(0o1777)
    for name, mode in {"private/file": 0o644, "secret": 0o600, "tool": 0o6777}.items():
        (top / name).write_text("root")
        (top / name).chmod(mode)
    program = """
        import errno, os
        from cfs import connect
        connect().close()
        os.setgroups([]); os.setgid(4001); os.setuid(4001); os.umask(0o027)
        with connect() as fs:
            fs.open("/users/own", "w").close()
            with fs.open("/users/tool", "a") as file:
                file.write("!")
            for call, name in (fs.stat, "private/file"), (fs.open, "secret"), (fs.remove, "tool"):
                try:
                    call("/users/" + name)
                except PermissionError as error:
                    print(errno.errorcode[error.errno])
    """
    assert python(identity, program).split() == ["EACCES", "EACCES", "EPERM"]
    own = (top / "own").stat()
    assert (own.st_uid, stat.S_IMODE(own.st_mode)) == (4001, 0o640)
    assert stat.S_IMODE((top / "tool").stat().st_mode) == 0o777


def test_administrators_manage_snapshots_and_clients_read_them(client, cluster):
    client.mkdir("/project")
    (cluster.mount / "project/file").write_text("before")
    with pytest.raises(Refused, match="not an administrator's directory"):
        client.create_snapshot("first")
    with cfs.connect(cluster.state / "admin") as administrator:
        administrator.create_snapshot("first", "/project")
        client.remove("/project/file")
        assert [(s.name, s.path) for s in client.list_snapshots()] == [("first", "/project")]
        (entry,) = client.scandir("/project/.snapshots/first")
        client.copyfile(entry.path, "/project/file")
        administrator.delete_snapshot("first")
    assert (cluster.mount / "project/file").read_text() == "before"
    assert client.list_snapshots() == []
    assert outcome(administrator.listdir) == "ENOTCONN"


def test_errors_are_not_wrapped_in_groups(cluster, tmp_path):
    async def main():
        async with cfs.connect_async(cluster.state) as connected:
            await connected.stat("/missing")

    with pytest.raises(FileNotFoundError, match="/missing"):
        trio.run(main)
    with pytest.raises(CfsError, match=str(tmp_path)):
        cfs.connect(tmp_path)


class TestFsspec(
    abstract.AbstractFixtures,
    abstract.AbstractCopyTests,
    abstract.AbstractGetTests,
    abstract.AbstractPutTests,
    abstract.AbstractOpenTests,
    abstract.AbstractPipeTests,
):
    """The conformance suite that fsspec ships for its implementations, and additions to it."""

    @pytest.fixture(scope="class")
    @classmethod
    def fs(cls, cluster):
        filesystem = fsspec.filesystem("cfs", directory=str(cluster.state))
        yield filesystem
        filesystem.client._connection.close()

    @pytest.fixture
    def fs_path(self):
        return "/fsspec"

    def test_a_transaction_publishes_files_at_its_end(self, fs):
        with fs.transaction:
            fs.pipe_file("/transaction/file", b"data")
            assert not fs.exists("/transaction/file")
        assert fs.cat_file("/transaction/file", start=-2) == b"ta"
        assert fs.ls("/transaction", detail=False) == ["/transaction/file"]

    def test_recursive_removal_does_not_follow_links(self, fs):
        fs.pipe({"/outside/file": b"kept", "/doomed/file": b""})
        fs.client.symlink("/outside", "/doomed/link")
        fs.rm("/doomed", recursive=True)
        assert not fs.exists("/doomed")
        assert fs.cat("/outside/file") == b"kept"

    @pytest.mark.parametrize(
        ("source", "target", "expected"),
        [
            ("a", "new", "b/a/old new/d/y new/x"),
            ("a", "b", "b/a/d/y b/a/old b/a/x"),
            ("a/", "b", "b/a/old b/d/y b/x"),
            ("a/x", "b/", "a/d/y b/a/old b/x"),
            ("a/*", "b", "b/a/old b/d/y b/x"),
            ("**/y", "new", "a/x b/a/old new/y"),
            (["a/x", "a/d"], "b", "b/a/old b/d/y b/x"),
            (["a/x", "a/d/y"], ["x", "y"], "b/a/old x y"),
            ("a/x", "a", "a/d/y a/x b/a/old"),
            ("a", "a/d", "EINVAL"),
            ("a/", "a/d/e", "EINVAL"),
            (["a/x", "a/d/y"], ["z", "z"], "EEXIST"),
            (["a/x", "a/d/y"], ["a/d/y", "z"], "EEXIST"),
            (["a/x", "missing"], "b", "ENOENT"),
        ],
    )
    def test_every_move_is_a_rename(self, fs, tmp_path, source, target, expected):
        def files():
            rows = fs.find(top, detail=True).values()
            return {row["name"][len(top) :]: row["ino"] for row in rows if not row["islink"]}

        def below(paths):
            return top + paths if isinstance(paths, str) else [top + path for path in paths]

        top = f"/{tmp_path.name}/"
        fs.pipe(dict.fromkeys(below(["a/x", "a/d/y", "b/a/old"]), b""))
        fs.client.symlink("loop", top + "a/d/loop")
        before = files()
        error = outcome(lambda: fs.mv(below(source), below(target), recursive=True))
        assert (error or " ".join(files())) == expected
        assert sorted(files().values()) == sorted(before.values())
        assert not error or files() == before

    def test_listings_and_copies_do_not_descend_through_links(self, fs):
        fs.pipe_file("/links/d/file", b"data")
        for name, text in {"dir": "d", "file": "d/file", "loop": "loop", "none": "x"}.items():
            fs.client.symlink(text, f"/links/{name}")
        fs.copy("/links", "/links-copy", recursive=True)
        for top in ("/links", "/links-copy"):
            kinds = [row["type"] for row in fs.find(top, detail=True).values()]
            assert kinds == ["file", "other", "file", "other", "other"]
            assert fs.ls(f"{top}/dir", detail=False) == [f"{top}/dir/file"]

    def test_a_timeout_is_not_an_empty_directory(self, fs, monkeypatch):
        fs.pipe_file("/slow/d/file", b"")
        scandir, timeout = fs.client.scandir, OSError(errno.ETIMEDOUT, "timed out")
        fails = mock.Mock(side_effect=timeout)
        monkeypatch.setattr(fs.client, "scandir", lambda p: (scandir if p == "/slow" else fails)(p))
        assert outcome(fs.find, "/slow") == "ETIMEDOUT"

    @pytest.mark.parametrize("wrapper", ["blockcache", "filecache", "simplecache"])
    def test_caching_wrappers(self, fs, tmp_path, wrapper):
        data, url = random.Random(1).randbytes(100_000), f"{wrapper}::cfs:///cached/{wrapper}"
        options = {"cfs": fs.storage_options, wrapper: {"cache_storage": str(tmp_path)}}
        with fsspec.open(url, "wb", **options) as file:
            file.write(data)
        for _ in range(2):  # the second time, only the cache has these bytes
            with fsspec.open(url, **options) as file:
                assert (file.seek(70_000), file.read(9)) == (70_000, data[70_000:70_009])
            fs.pipe_file(f"/cached/{wrapper}", bytes(len(data)))

    @pytest.mark.parametrize("options", [{}, {"cache_type": "readahead"}])
    def test_a_pickled_file_continues_at_its_position(self, fs, options):
        fs.pipe_file("/pickled", b"0123456789")
        with fs.open("/pickled", **options) as file:
            file.read(4)
            with pickle.loads(pickle.dumps(file)) as copy:
                assert (copy.size, copy.read(), file.read()) == (10, b"456789", b"456789")


def test_a_client_continues_without_a_storage_node(client, cluster):
    data = random.Random(1).randbytes(3 << 20)
    with client.open("/degraded", "wb") as file:
        file.write(data)
        cluster.kill("storage2")
        file.write(data[::-1])
    assert (cluster.mount / "degraded").read_bytes() == data + data[::-1]
