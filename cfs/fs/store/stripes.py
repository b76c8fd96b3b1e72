"""Deep scrub: reads all fragments of a segment and reports inconsistencies.

Fragments with valid checksums can still be inconsistent with each other. The segment's table and
chunks have their own checksums (`core.segment.container`). So the `k` fragments that decode to an
intact segment are correct, and any fragment that differs from that segment's encoding is wrong.
Extents and dedupe entries are then compared with the segment's table.

Only one segment's fragments are in memory at a time.
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from functools import partial

import msgspec

from cfs.core.api.cluster import FRAGMENTS_MAX, Profile
from cfs.core.api.scrub import Chunk, Finding, Stripe
from cfs.core.api.store import PutFragment
from cfs.core.code import erasure
from cfs.core.errors import CfsError, Corrupt, NotFound, Tiered
from cfs.core.levels import Newer
from cfs.core.segment import container
from cfs.fs.store.dedupe.table import ID_BYTES
from cfs.fs.store.peers import Peers, stub_among
from cfs.fs.store.salvage import Location, salvage
from cfs.net.log import LOG
from cfs.net.ports import Threads


class StripeResult(msgspec.Struct, kw_only=True):
    """The result of verifying one data segment."""

    bytes_read: int = 0
    findings: list[Finding] = msgspec.field(default_factory=list)


class _Choice(msgspec.Struct, frozen=True, kw_only=True):
    rows: list[container.Row]
    fragments: list[erasure.Bytes]


class StripeVerifier:
    """Verifies and repairs stripes; can run on any storage node."""

    def __init__(self, *, peers: Peers, threads: Threads) -> None:
        self._peers = peers
        self._threads = threads

    async def verify(self, stripe: Stripe, *, repair: bool) -> StripeResult:
        """Verify one data segment. Damage becomes a finding; only retryable errors are raised."""
        total = stripe.data + stripe.parity
        if total > FRAGMENTS_MAX or any(index >= total for _, index in stripe.holders):
            detail = f"its fragments do not have the profile {stripe.data}+{stripe.parity}"
            return StripeResult(findings=[self._finding(stripe, "extent", -1, "", detail)])
        try:
            result = await self._verify(stripe, repair=repair)
        except Newer as error:  # any client can write such a table, so the scrub must go on
            LOG.warning("stripe_not_verified", segment=stripe.segment.hex(), error=str(error))
            return StripeResult()
        if any(finding.kind == "stripe" for finding in result.findings):
            await self._peers.forget_entries(stripe.segment)  # new writes must not depend on it
        return result

    async def _verify(self, stripe: Stripe, *, repair: bool) -> StripeResult:
        result = StripeResult()
        profile = Profile(stripe.data, stripe.parity)
        length = erasure.fragment_length(stripe.segment_length, profile)
        good: dict[Location, bytes] = {}
        bad: dict[Location, str] = {}
        failed: dict[Location, CfsError] = {}
        for location in self._locations(stripe, profile):
            await self._read(stripe, location, length, good, bad, failed)
        unknown = {place for place, error in failed.items() if not isinstance(error, Tiered)}
        damaged = list(bad)
        derived = await self._read_object(stripe, failed, good, bad)
        result.bytes_read = sum(map(len, good.values()))
        columns: dict[int, bytes] = {}
        for (_, index), fragment in (good | derived).items():
            columns.setdefault(index, fragment)
        if len(columns) < profile.data:
            read = partial(self._peers.get_range, stripe.segment)
            salvaged = await salvage(read, columns, damaged, profile, stripe.segment_length)
            if salvaged is None:
                await self._report_loss(stripe, profile, columns, bad, unknown, result)
                return result
            derived = {(0, index): bytes(fragment) for index, fragment in enumerate(salvaged)}
        choice = await self._threads.run(choose, stripe, profile, good | derived)
        if choice is None:
            result.findings.append(
                self._finding(
                    stripe,
                    "stripe",
                    -1,
                    "",
                    (
                        "no combination of its fragments decodes to an intact segment: its "
                        "bytes are lost"
                    ),
                )
            )
            return result
        for location, fragment in good.items():
            if bytes(choice.fragments[location[1]]) != fragment:
                bad[location] = "its bytes disagree with the other fragments of its stripe"
        await self._repair(stripe, profile, choice, good, bad, unknown, result, repair=repair)
        await self._compare(stripe, choice.rows, result, repair=repair)
        return result

    async def _read(
        self,
        stripe: Stripe,
        location: Location,
        length: int,
        good: dict[Location, bytes],
        bad: dict[Location, str],
        failed: dict[Location, CfsError],
    ) -> None:
        try:
            fragment = await self._peers.get(location[0], stripe.segment, location[1])
        except NotFound:
            return
        except Corrupt as error:
            bad[location] = str(error)
        except CfsError as error:
            failed[location] = error
        else:
            if len(fragment) == length:
                good[location] = fragment
            else:
                bad[location] = f"it has {len(fragment)} bytes, not {length}"

    async def _read_object(
        self,
        stripe: Stripe,
        failed: Mapping[Location, CfsError],
        good: dict[Location, bytes],
        bad: dict[Location, str],
    ) -> dict[Location, bytes]:
        """Count stubs as good or bad according to their object; return its fragments as node 0."""
        stub = stub_among(failed.values())
        if stub is None:
            return {}
        stubs = [location for location, error in failed.items() if isinstance(error, Tiered)]
        try:
            segment = await self._peers.download(stripe.segment, stub)
        except (NotFound, Corrupt) as error:
            bad.update(dict.fromkeys(stubs, str(error)))
            return {}
        fragments = list(map(bytes, await self._threads.run(erasure.encode, segment, stub.profile)))
        good.update({(node, index): fragments[index] for node, index in stubs})
        return {(0, index): fragment for index, fragment in enumerate(fragments)}

    def _locations(self, stripe: Stripe, profile: Profile) -> list[Location]:
        """Return the distinct locations where a stripe's fragments are or should be.

        The holders omit nodes that were offline during the listing. A copy can be on any member.
        """
        locations = dict.fromkeys(stripe.holders)
        for index in sorted(set(range(profile.total)) - {held for _, held in stripe.holders}):
            members = self._peers.members(stripe.segment)
            if profile.data > 1:
                nodes = list(members[index : index + 1])
            else:
                nodes = list(Counter(members) - Counter(node for node, _ in stripe.holders))
            locations |= dict.fromkeys((node, index) for node in nodes)
        return list(locations)

    async def _report_loss(
        self,
        stripe: Stripe,
        profile: Profile,
        columns: Mapping[int, bytes],
        bad: Mapping[Location, str],
        unknown: set[Location],
        result: StripeResult,
    ) -> None:
        if unknown:
            return  # nodes that do not answer may hold the rest
        detail = "; ".join(
            f"fragment {p[1]} on {self._peers.name_of(p[0])}: {w}" for p, w in bad.items()
        )
        result.findings.append(
            self._finding(
                stripe,
                "stripe",
                -1,
                "",
                f"{len(columns)} good fragments are left where {profile.data} are needed: its bytes"
                f" are lost {detail}",
            )
        )

    async def _repair(
        self,
        stripe: Stripe,
        profile: Profile,
        choice: _Choice,
        good: Mapping[Location, bytes],
        bad: Mapping[Location, str],
        unknown: set[Location],
        result: StripeResult,
        *,
        repair: bool,
    ) -> None:
        members = self._peers.members(stripe.segment)
        intact = [location for location in good if location not in bad]
        for location, detail in bad.items():
            if location in good or not _is_leftover(location, profile, members, intact):
                await self._write(stripe, choice, location, detail, result, repair=repair)
        present = {index for _, index in (*good, *bad)}
        serving = self._peers.serving()
        taken = Counter(node for node, _ in {*good, *bad, *unknown})
        for index in range(profile.total):
            if index in present or any(index == i for _, i in unknown):
                continue
            if profile.data > 1:
                node = members[index] if index < len(members) else 0
            else:
                vacant = (n for n in members if n in serving and taken[n] < members.count(n))
                node = min(vacant, key=taken.__getitem__, default=0)
            if node not in serving:
                continue  # its node is offline: a matter for repair, not a scrub finding
            taken[node] += 1
            detail = "it is missing from its stripe"
            await self._write(stripe, choice, (node, index), detail, result, repair=repair)

    async def _write(
        self,
        stripe: Stripe,
        choice: _Choice,
        location: Location,
        detail: str,
        result: StripeResult,
        *,
        repair: bool,
    ) -> None:
        node, index = location
        repaired = False
        if repair:
            request = PutFragment(
                segment=stripe.segment,
                index=index,
                data=stripe.data,
                parity=stripe.parity,
                segment_length=stripe.segment_length,
                raw_bytes=sum(row.raw for row in choice.rows),
                sealed_bytes=sum(row.stored for row in choice.rows),
                repair=True,
                replace=True,
            )
            try:
                await self._peers.put(node, request, choice.fragments[index])
                repaired = True
                detail += "; rewritten"
            except CfsError as error:
                detail += f"; cannot be repaired now: {error}"
        where = self._peers.name_of(node)
        key = f"fragment {stripe.segment.hex()}.{index} {node}"
        result.findings.append(
            Finding(
                kind="fragment",
                key=key,
                where=where,
                detail=detail,
                repaired=repaired,
                segment=stripe.segment,
                index=index,
            )
        )

    async def _compare(
        self, stripe: Stripe, rows: list[container.Row], result: StripeResult, *, repair: bool
    ) -> None:
        held = {(r.chunk_id, r.at, r.stored, r.raw, r.key_version) for r in rows}
        for chunk in stripe.extents:
            if _as_row(chunk) not in held:
                detail = (
                    f"an extent names chunk {chunk.chunk_id.hex()[:16]} at {chunk.at}, and the"
                    " segment does not hold it there"
                )
                result.findings.append(self._finding(stripe, "extent", chunk.at, "", detail))
        listed = held | {(row[0][:ID_BYTES], *row[1:]) for row in held}  # see `dedupe.table`
        if all(_as_row(chunk) in listed for chunk in stripe.entries):
            return
        if repair:
            await self._peers.forget_entries(stripe.segment)
        result.findings.append(
            msgspec.structs.replace(
                self._finding(
                    stripe,
                    "dedupe",
                    -1,
                    "",
                    "dedupe entries name chunks that the"
                    " segment does not hold there" + "; dropped" * repair,
                ),
                repaired=repair,
            )
        )

    def _finding(self, stripe: Stripe, kind: str, number: int, where: str, detail: str) -> Finding:
        name = f"{kind} {stripe.segment.hex()}" + (f" {number}" if number >= 0 else "")
        return Finding(kind=kind, key=name, where=where, detail=detail, segment=stripe.segment)


def choose(stripe: Stripe, profile: Profile, good: Mapping[Location, bytes]) -> _Choice | None:
    """Find fragments that decode to an intact segment; return its chunk table and encoding."""
    if profile.data == 1:
        candidates: Iterable[bytes] = dict.fromkeys(good.values())
    else:
        columns: dict[int, list[bytes]] = {}
        for (_, index), fragment in good.items():
            if fragment not in columns.setdefault(index, []):
                columns[index].append(fragment)
        candidates = (
            erasure.decode(dict(zip(indexes, parts, strict=True)), profile, stripe.segment_length)
            for indexes in itertools.combinations(sorted(columns), profile.data)
            for parts in itertools.product(*(columns[i] for i in indexes))
        )
    for segment in candidates:
        rows = verified_table(segment, stripe.segment_length)
        if rows is not None:
            return _Choice(rows=rows, fragments=erasure.encode(segment, profile))
    return None


def verified_table(segment: bytes, length: int) -> list[container.Row] | None:
    """Return a data segment's table if the whole segment matches its checksums."""
    try:
        rows = container.parse_table(segment)
        for row in rows:
            container.extract(segment, row)
    except Corrupt:
        return None
    end = rows[-1].at + rows[-1].stored
    return rows if end == len(segment) == length else None


def _is_leftover(
    location: Location, profile: Profile, members: Sequence[int], intact: Sequence[Location]
) -> bool:
    """Return whether an unreadable fragment was rebuilt elsewhere, as a failed disk's are."""
    if profile.data > 1:
        index = location[1]
        return any((node, index) in intact for node in members[index : index + 1])
    return (Counter(node for node, _ in intact) & Counter(members)).total() >= profile.total


def _as_row(chunk: Chunk) -> tuple[bytes, int, int, int, int]:
    return chunk.chunk_id, chunk.at, chunk.stored, chunk.raw, chunk.key_version
