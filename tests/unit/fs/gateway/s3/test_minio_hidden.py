"""The search for the objects that MinIO does not list, on a model of its drive.

`tests/system/test_minio_move.py` searches a real MinIO.
"""

import random
from fnmatch import fnmatchcase

import pytest
import trio

from cfs.fs.gateway.s3.minio import hidden


def drive_of(keys):
    """Return the paths of MinIO's files and directories for some keys."""
    paths = set()
    for key in keys:
        directory = f"{key[:-1]}__XLDIR__" if key.endswith("/") else key
        names = f"{directory}/0f3a".split("/")
        paths |= {"/".join(names[: end + 1]) + "/" for end in range(len(names))}
        paths |= {f"{directory}/xl.meta", f"{directory}/0f3a/part.1"}
    return paths


def matching(drive, pattern):
    wanted = pattern.replace("[^", "[!").split("/")
    return {
        path
        for path in drive
        if len(names := path.removesuffix("/").split("/")) == len(wanted)
        and all(map(fnmatchcase, names, wanted))
    }


def searched(keys):
    """Return the search, the keys that the listing lacks, and each pattern with its matches."""
    drive, answers = drive_of(keys), {}
    below = {key for key in keys if any(key[:-1].startswith(f"{other}/") for other in keys)}

    async def inspect(pattern):
        answers[pattern] = matching(drive, pattern)
        return answers[pattern]

    async def look():
        for key in sorted(keys - below):
            await search.add(key.encode())
        await search.finish()

    search = hidden.Search(inspect)
    trio.run(look)
    return search, set(map(str.encode, below)), answers


@pytest.mark.parametrize("seed", range(30))
def test_it_finds_all_hidden_keys_and_fetches_no_listed_object_and_no_part(seed, monkeypatch):
    rng = random.Random(seed)
    monkeypatch.setattr(hidden, "GROUP_MIN", rng.choice((2, 3, 8)))
    monkeypatch.setattr(hidden, "GROUP_MAX", rng.choice((1, 3, 100)))
    monkeypatch.setattr(hidden, "BATCH", 4)
    monkeypatch.setattr(hidden, "AT_ONCE", 2)

    def key():
        names = ("".join(rng.choices("p.[*é", k=rng.randint(1, 2))) for _ in range(4))
        return "/".join(list(names)[: rng.choice((1, 2, 2, 3, 3, 4))]) + "/" * (rng.random() < 0.1)

    search, below, answers = searched({key() for _ in range(60)})
    assert (search.failure, search.found) == (None, below)
    assert not any("part." in path for paths in answers.values() for path in paths)


def test_keys_of_one_depth_share_their_requests(monkeypatch):
    keys = {f"logs/{number // 10:02}/{number:03}" for number in range(300)}
    assert list(searched(keys)[2]) == ["logs/*/*/*/[^p]*", "logs/*/*/*/p*/*"]
    monkeypatch.setattr(hidden, "GROUP_MAX", 150)
    assert len(searched(keys)[2]) == 6


def test_it_stops_with_a_failure_at_too_many_keys(monkeypatch):
    monkeypatch.setattr(hidden, "FOUND_MAX", 2)
    assert searched({"a", "a/1", "a/2"})[0].failure is None
    assert "more than 2" in str(searched({"a", "a/1", "a/2", "a/3"})[0].failure)
