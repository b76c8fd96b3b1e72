"""The problems of gateways, backups, restores, sites and reports end as their lines say."""

from types import SimpleNamespace
from unittest.mock import AsyncMock, patch

import trio
from msgspec.structs import replace

from cfs.core.api import backup
from cfs.core.api.gateways import GatewayHeartbeat, ServiceReport
from cfs.core.api.reports import Consumer, Consumers
from cfs.core.api.session import KeptSpace
from cfs.core.api.site import Site
from cfs.core.api.smb_domain import DomainReport
from cfs.core.errors import NotFound, Unavailable
from cfs.core.root import records, restore_hold, sites
from cfs.core.root.records import JobState
from cfs.core.root.restore_review import COMMAND, KIND, Review
from cfs.fs.root.backups.catalog import Destination
from cfs.fs.root.storage.segments import relinker
from tests.unit.fs.root.promises.stage import DAY_S, promise

ADDRESS = "192.0.2.10"
TARGET = backup.Target("/mnt/backup")


def start_gateway(stage, **service):
    """Start an SMB gateway, and return what it reports."""
    gateway = SimpleNamespace(running=True, service=service)

    async def run():
        held = ()
        while gateway.running:
            report = ServiceReport(protocol="smb", listen=":445", **gateway.service)
            beat = GatewayHeartbeat(version="", services=(report,), held=held, eligible=(ADDRESS,))
            held = (await stage.rpc("root.gateway", beat, "gateway", "g")).granted
            await trio.sleep(1)

    stage.nursery.start_soon(run)
    return gateway


@promise("address_unserved")
async def test_a_gateway_takes_an_address(stage):
    await stage.admin("gateway_address_add", address=ADDRESS)
    yield "start an NFS or SMB gateway"
    start_gateway(stage)


@promise("gateway_down")
async def test_a_dead_gateway_is_forgotten(stage):
    gateway = start_gateway(stage)
    await trio.sleep(1)
    gateway.running = False
    yield "cfs gateway forget"
    await stage.admin("gateway_forget", name="g")


@promise("gateway_failing", "share_unserved", "domain_unavailable", "account_unknown")
async def test_a_gateway_reports_that_its_faults_have_ended(stage):
    domain = DomainReport(error="no controller answers", unknown=("EXAMPLE\\staf",))
    gateway = start_gateway(stage, error="smbd has exited", missing=("/gone",), domain=domain)
    yield "restore it, or run cfs smb share remove"
    gateway.service = {"domain": DomainReport(controller="dc1")}


@promise("provisioner_ending")
async def test_a_provisioner_gets_a_new_token(stage):
    await stage.admin("provisioner_token", name="k8s", valid_s=DAY_S)
    yield "cfs node token --role provisioner"
    await stage.admin("provisioner_token", name="k8s")


# --- backups and restores


async def report_backup(stage, number=0, **fields):
    """Report the end of a backup as `cfs backup create` does; a good one if it has a number."""
    async with stage.server.backups.catalog.changing() as contents:
        if not contents.find(TARGET):
            contents.destinations.append(Destination(target=TARGET, added_ms=stage.now_ms))
    done = backup.Completed(number=number, snapshot="", taken_ms=stage.now_ms, master="m")
    report = backup.ReportBackup(target=TARGET, completed=done if number else None, **fields)
    await stage.rpc("root.backup_report", report)


@promise("backup_stale", "backup_failed")
async def test_a_good_backup_is_taken(stage):
    await report_backup(stage, error="the disk is full")
    stage.skip(8 * DAY_S)
    yield "run cfs backup create"
    await report_backup(stage, 1)


@promise("backup_stale", "backup_failed", "backup_damaged")
async def test_a_destination_is_forgotten(stage):
    await report_backup(stage, findings={1: "an object is missing"})
    await report_backup(stage, error="the disk is gone")
    stage.skip(8 * DAY_S)
    yield "cfs backup forget"
    await stage.admin("backup_forget", location=TARGET.location)


@promise("backup_damaged")
async def test_a_damaged_backup_is_pruned(stage):
    await report_backup(stage, 1, findings={1: "an object is missing"})
    yield "cfs backup prune --remove 1"
    await report_backup(stage, 2)
    await report_backup(stage, cleared=(1,), retained=(2,))


@promise("backup_restoring")
async def test_a_restore_is_aborted(stage):
    await stage.rpc("root.restore_begin", backup.BeginRestore(backup="backup 1", volume_keys={}))
    yield "--abort"
    await stage.admin("restore_abort")


async def keep_for_a_metadata_backup(stage):
    await stage.admin("metadata_backup_begin")
    async with stage.server.storage._retained.replacing(None):
        pass


@promise("backup_keeps_space")
async def test_another_metadata_backup_is_taken(stage):
    await keep_for_a_metadata_backup(stage)
    yield "run cfs admin backup again"
    await stage.admin("metadata_backup_end", **await stage.admin("metadata_backup_begin"))


@promise("backup_keeps_space")
async def test_metadata_backups_are_forgotten(stage):
    await keep_for_a_metadata_backup(stage)
    yield "cfs admin forget-backup"
    await stage.admin("metadata_backup_forget")


@promise("restore_held")
async def test_the_hold_is_released(stage):
    restore_hold.begin(stage.replica.state, stage.now_ms)
    yield "run cfs admin release"
    await stage.admin("restore_release")


@promise("restore_unreviewed")
async def test_credentials_are_reviewed(stage):
    number = await stage.server.jobs.start(
        KIND, Review.of("why", ["S3 key A"]).spec, started_by="restore"
    )
    yield COMMAND
    await stage.admin("job_control", id=number, action="cancel")


def relinking(*, missing):
    """Replace the search for moved chunks, which needs data, by its result."""

    async def search(_relinker, context, _cursor):
        context.findings = missing

    return patch.multiple(relinker.Relinker, _relink_all=search, _clean_index=AsyncMock())


@promise("restore_unfinished")
async def test_the_search_after_a_restore_is_resumed(stage):
    number = await stage.server.jobs.start(relinker.KIND, {}, started_by="restore")
    await stage.server.jobs.control(number, state=JobState.PAUSED)
    yield f"cfs admin job resume {number}"
    with relinking(missing=0):
        await stage.admin("job_control", id=number, action="resume")
        await trio.sleep(3)


@promise("restore_losses")
async def test_the_losses_of_a_restore_are_shown_for_a_day(stage):
    with relinking(missing=2):
        await stage.server.jobs.start(relinker.KIND, {}, started_by="restore")
        await trio.sleep(3)
    yield "cfs admin scrub --deep"
    stage.skip(DAY_S)


# --- the second site


def replicate(stage, **report):
    """Record that the secondary has a recovery point of this moment, and what it reports."""
    site = sites.SiteRecord(
        role=sites.SiteRole.WRITES,
        peer="b",
        moment=1,
        moment_ms=stage.now_ms,
        common=report.pop("common", 0),
    )
    stage.replica.state.put(sites.SITE_KEY, records.encode(site))
    stage.server.status.observed.peer = Site(name="b", role="follows", term=1, **report)


@promise("site_late")
async def test_replication_catches_up(stage):
    replicate(stage)
    stage.skip(3600)
    yield "check that both sites are up"
    replicate(stage)


@promise("site_paused")
async def test_replication_is_resumed(stage):
    replicate(stage)
    await stage.admin("site_replication", paused=True)
    yield "run cfs site resume at test"
    await stage.admin("site_replication", paused=False)


@promise("site_full", "site_incomplete")
async def test_the_secondary_reports_that_its_faults_have_ended(stage):
    replicate(stage, full=True, missing_bytes=4096)
    yield "add storage there"
    replicate(stage)


@promise("failback_due")
async def test_a_lost_primary_is_forgotten(stage):
    replicate(stage, common=1)
    yield "cfs site forget b --accept-loss at test"
    await stage.admin("site_forget", site="b", accept_loss=True)


# --- reports


@promise("full_soon")
async def test_storage_is_added_in_time(stage):
    stage.nursery.start_soon(stage.server.reports.forecaster.run)
    for step in range(1, 8):
        stage.fill(step / 10)
        await trio.sleep(2)
        stage.skip(5 * 3600)
    yield "add storage"
    for number in range(5, 8):
        await stage.add(f"s{number}", 10_000)
    await trio.sleep(2)
    stage.skip(60)


async def set_budget(stage, **budget):
    prices = {"disk_tb_month": 10, "fixed_month": 100, "budget": [{"name": "all", **budget}]}
    await stage.admin("prices_set", prices=prices)


def watch_budgets(stage):
    """Check the budgets against an index in which only the root directory exists."""

    async def read(ranking, _result, **_options):
        if ranking.path not in ("", "/"):
            raise NotFound(ranking.path)
        return Consumers(total=Consumer(name=""), rows=())

    stage.server.reports.index.read = read
    stage.nursery.start_soon(stage.server.reports.costs.run)


@promise("budget_exceeded")
async def test_a_budget_is_raised(stage):
    watch_budgets(stage)
    await set_budget(stage, month=50)
    yield "see cfs admin cost"
    await set_budget(stage, month=500)


@promise("budgets_unchecked")
async def test_a_budget_is_corrected(stage):
    watch_budgets(stage)
    await set_budget(stage, month=50, directory="/gone")
    yield "correct the price file"
    await set_budget(stage, month=50, directory="/")


@promise("index_failing")
async def test_the_index_is_updated_again(stage):
    index = stage.server.reports.index
    index._update, index.discard = AsyncMock(side_effect=OSError("no space left")), AsyncMock()
    await stage.nursery.start(index.run)
    await index.use()
    yield "no space left"
    index._update.side_effect = None
    await index.use()


@promise("webhook_failing")
async def test_a_webhook_receives_alerts_again(stage):
    with patch("cfs.net.http.webhook.post", side_effect=Unavailable("refused")) as post:
        await stage.admin("webhook_set", webhook_url="http://127.0.0.1/hook", severity="info")
        await stage.admin("maintenance_start", node="s1", duration_s=600)
        stage.nursery.start_soon(stage.server.reports._alerter.run)
        yield "refused"
        post.side_effect = None
        stage.skip(30)
        await trio.sleep(1)


@promise("silent_session_space")
async def test_a_silent_session_is_ended(stage):
    kept = KeptSpace(session=7, client="laptop", silent_s=90, domains=(), files=1, bytes=1 << 20)
    stage.shards.totals = {"kept": tuple(replace(kept, session=n) for n in range(7, 14))}
    yield "cfs admin sessions --end 7"
    stage.shards.totals = {}
