"""The administrative commands behind `cfs tier`."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from msgspec.structs import replace

from cfs.core.api import admin, tier
from cfs.core.api.methods import STORE_TIER_CLAIM
from cfs.core.api.tier import Claim, Pin, Target, TierConfig, TierPolicy, TierState
from cfs.core.errors import DeadlineExceeded, FsError, NotFound, Refused, Unavailable
from cfs.core.root import restore_hold, sites
from cfs.fs.bucket.port import parse_url
from cfs.fs.root.cluster import hold
from cfs.fs.root.runtime.dispatcher import Table
from cfs.fs.root.runtime.jobs.runner import Jobs
from cfs.fs.root.runtime.paths import Paths, is_directory
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.storage.tier.nodes import StorageNodes
from cfs.fs.root.storage.tier.settings import TierSettings, require_active, require_tier
from cfs.fs.store.tier.objects import OWNER
from cfs.net.ports import Entropy


class TierCommands:
    """Handles the tier's commands on the root leader."""

    def __init__(
        self,
        *,
        replica: RootReplica,
        settings: TierSettings,
        nodes: StorageNodes,
        paths: Paths,
        jobs: Jobs,
        entropy: Entropy,
        summary: Callable[[], tier.TierSummary | None],
        problems: Callable[[], tuple[str, ...]],
    ) -> None:
        self._replica = replica
        self._settings = settings
        self._nodes = nodes
        self._paths = paths
        self._jobs = jobs
        self._entropy = entropy
        self._summary = summary
        self._problems = problems
        self.table: Table = {
            admin.TierAdd: self._add,
            admin.TierSet: self._set,
            admin.TierStatus: self._status,
            admin.TierPin: self._pin,
            admin.TierUnpin: self._unpin,
            admin.TierEvict: self._evict,
            admin.TierRecall: self._recall,
        }

    async def _add(self, request: admin.TierAdd, _by: str) -> admin.Done:
        url = "s3://" + "/".join(filter(None, parse_url(request.target.url)))
        target, policy = replace(request.target, url=url), _validate_policy(request.policy)

        def is_added(config: TierConfig) -> bool:
            if self._jobs.active(tier.REMOVE_JOB):
                raise Refused("a tier is being removed; see cfs admin jobs")
            if config.state == TierState.NONE:
                return False
            if (require_active(config).target, config.policy) != (target, policy):
                raise Refused(
                    f"this cluster already has the tier {config.target.url}; change it with cfs "
                    "tier set, or remove it first"
                )
            return True

        if not is_added(self._settings.get()):
            # Stubs without a tier, as after a metadata restore, need their own tier back.
            new_id = (
                b"" if self._nodes.stub_count() else self._entropy.random_bytes(tier.TIER_ID_BYTES)
            )
            added = TierConfig(
                state=TierState.ACTIVE,
                tier_id=await self._claim(target, new_id),
                added_ms=self._replica.now_ms(),
                target=target,
                policy=policy,
            )
            await self._refuse_own_gateway(url)
            await self._settings.change(lambda config: config if is_added(config) else added)
        return admin.Done()

    async def _refuse_own_gateway(self, url: str) -> None:
        """Raise Refused if the owner object has appeared in this cluster's own namespace."""
        with suppress(NotFound, FsError):
            await self._paths.resolve(f"{url.removeprefix('s3://')}/{OWNER}")
            raise Refused(f"{url} is stored in this cluster itself; use another S3 service")

    async def _set(self, request: admin.TierSet, _by: str) -> admin.Done:
        def given(kind: type[Target | TierPolicy]) -> dict[str, object]:
            values = {name: getattr(request, name, None) for name in kind.__struct_fields__}
            return {name: value for name, value in values.items() if value is not None}

        def change(config: TierConfig) -> TierConfig:
            policy = _validate_policy(replace(require_tier(config).policy, **given(TierPolicy)))
            target = replace(config.target, **given(Target))
            restored = config.restored and not request.take_over
            return replace(config, policy=policy, target=target, restored=restored)

        before = self._settings.get()
        target = change(before).target
        same_service = target.endpoint == before.target.endpoint
        claim = before.tier_id if same_service else b""
        if given(Target) and await self._claim(target, claim) != before.tier_id:
            raise Refused(f"{target.url} holds another tier there; check --s3-endpoint")
        if request.take_over and sites.read_site(self._replica.state) is not None:
            # The release would also roll back the secondary, which this option does not say.
            restore_hold.require_released(self._replica.state, "a cluster with a second site")
        await self._settings.change(change)
        if request.take_over:
            await hold.release(self._replica)
        return admin.Done()

    async def _claim(self, target: Target, tier_id: bytes) -> bytes:
        request = Claim(target=target, tier_id=tier_id)
        try:
            claimed: tier.Claimed = await self._nodes.call_any(STORE_TIER_CLAIM, request)
        except NotFound:
            raise Refused(
                f"{target.url} does not hold this cluster's tiered data; check the URL and "
                "--s3-endpoint"
            ) from None
        except (Unavailable, DeadlineExceeded) as error:
            raise Refused(f"{error}; check that the storage nodes can reach the service") from None
        return claimed.tier_id

    async def _status(self, _request: admin.TierStatus, _by: str) -> admin.TierReport:
        config, summary = self._settings.get(), self._summary()
        paths = await self._paths.paths_of({pin.ino: pin.path for pin in config.pins})
        shown = (
            paths[pin.ino] if paths[pin.ino].startswith("/") else f"{pin.path} (not found)"
            for pin in config.pins
        )
        return admin.TierReport(
            tier=summary,
            endpoint=config.target.endpoint,
            policy=config.policy if summary else None,
            pins=tuple(sorted(shown)),
            problems=tuple(map(str, self._problems())),
        )

    async def _pin(self, request: admin.TierPin, by: str) -> admin.JobId:
        ino = await self._paths.resolve(request.path)
        if not is_directory(await self._paths.attributes(ino)):
            raise Refused(f"{request.path} is not a directory; pin the directory that holds it")

        def pin(config: TierConfig) -> TierConfig:
            others = (pin for pin in require_active(config).pins if pin.ino != ino)
            return replace(config, pins=(*others, Pin(ino=ino, path=_absolute(request.path))))

        await self._settings.change(pin)
        return await self._start(tier.RECALL_JOB, request.path, None, by)

    async def _unpin(self, request: admin.TierUnpin, _by: str) -> admin.Done:
        ino = 0
        with suppress(NotFound):  # a deleted directory is unpinned by its old path
            ino = await self._paths.resolve(request.path)

        def unpin(config: TierConfig) -> TierConfig:
            pins = require_tier(config).pins
            named = [pin for pin in pins if pin.ino == ino]
            named = named or [pin for pin in pins if pin.path == _absolute(request.path)]
            if not named:
                raise NotFound(f"{request.path} is not pinned; cfs tier status lists the pins")
            return replace(config, pins=tuple(pin for pin in pins if pin not in named))

        await self._settings.change(unpin)
        return admin.Done()

    async def _evict(self, request: admin.TierEvict, by: str) -> admin.JobId:
        return await self._start(tier.EVICT_JOB, request.path, request.rate, by)

    async def _recall(self, request: admin.TierRecall, by: str) -> admin.JobId:
        return await self._start(tier.RECALL_JOB, request.path, request.rate, by)

    async def _start(self, kind: str, path: str, rate: int | None, by: str) -> admin.JobId:
        if rate is not None and rate < 0:
            raise Refused(f"a rate is a number of bytes per second, or 0 for no limit, not {rate}")
        spec = {"ino": await self._paths.resolve(path), "path": path}
        return admin.JobId(id=await self._jobs.start(kind, spec, started_by=by, rate=rate))


def _absolute(path: str) -> str:
    return "/" + path.strip("/")


def _validate_policy(policy: TierPolicy) -> TierPolicy:
    if not 0 <= policy.low_percent < policy.high_percent <= 100:
        raise Refused(
            f"the low watermark ({policy.low_percent}%) must be below the high one "
            f"({policy.high_percent}%); set --low and --high together"
        )
    if min(policy.after_s, policy.recall_reads) < 0:
        raise Refused("the idle time and the number of reads must not be negative")
    return policy
