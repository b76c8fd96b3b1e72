"""Tests that a rotation of the CA evicts no client unasked, and ends only once it is in effect."""

from functools import partial
from types import SimpleNamespace

import pytest
import trio

from cfs.cli import authority
from cfs.core import levels
from cfs.core.api import admin, root
from cfs.core.api.methods import ROOT_MAP
from cfs.core.api.session import ShownCertificate
from cfs.core.errors import NotFound, Refused, Unavailable
from cfs.core.root import commands
from cfs.fs.node.site_link import VISIT_EVERY_S, VISIT_S
from cfs.fs.root.cluster.keys import outdated_clients
from tests.unit.fs.root.promises.stage import staged

ONE_NODE = {"metas": 1, "machines": ()}
LAPTOP = r"laptop \(session 7\): .*--end.*--shut-out"


async def issue(stage, name, role="client", node_id=0):
    serial = stage.replica.require().applied + 1000
    expires_ms = stage.now_ms + 10**9
    await stage.replica.propose(
        commands.IssueCertificate(
            serial=serial, role=role, name=name, node_id=node_id, expires_ms=expires_ms, now_ms=1
        )
    )
    return serial


def show(stage, *serials, name="laptop"):
    rows = (ShownCertificate(session=7, name=name, serial=serial) for serial in serials)
    stage.shards.certificates = tuple(rows)


async def step(stage, command, **arguments):
    version = (await stage.admin(command, **arguments))["version"]
    await issue(stage, "m1", "meta", 1)
    return version


@staged(**ONE_NODE)
async def test_each_step_waits_until_a_client_shows_the_certificate_that_it_was_issued(stage):
    show(stage, await issue(stage, "laptop"))
    await step(stage, "ca_rotate")
    for command in ("ca_switch", "ca_retire"):
        serial = await issue(stage, "laptop")  # the reply has not arrived
        for refused in (command, "ca_rotate"):
            with pytest.raises(Refused, match=LAPTOP):
                await stage.admin(refused)
        show(stage, 0, serial)  # one shard's word is enough
        await step(stage, command)
    assert stage.replica.cluster().ca_bundle.count(b"BEGIN CERTIFICATE") == 1


@staged(**ONE_NODE)
async def test_a_shard_that_does_not_report_proves_nothing(stage):
    await step(stage, "ca_rotate")
    for stage.shards.silent, stage.shards.certificates in ((True, ()), (False, None)):
        with pytest.raises(Refused, match="any of shard 0"):
            await stage.admin("ca_switch")


@staged(**ONE_NODE)
async def test_neither_a_revoked_client_nor_a_nodes_old_session_delays_a_rotation(stage):
    serial = await issue(stage, "laptop")
    show(stage, serial)
    await step(stage, "ca_rotate")
    await stage.replica.propose(commands.RevokeCertificates(serials=(serial,)))
    await step(stage, "ca_switch")
    show(stage, 0, name="m1")
    await step(stage, "ca_retire")


@staged(**ONE_NODE)
async def test_the_command_goes_on_without_a_client_only_if_told_to(stage):
    async def call(request):
        return await step(stage, request.RULES.name, **admin.plain(request))

    attempt = partial(authority.call_until_accepted, call, wait_s=60)
    show(stage, await issue(stage, "laptop"))
    await attempt(admin.CaRotate(), shut_out=False)
    with pytest.raises(Refused, match=LAPTOP):
        await attempt(admin.CaSwitch(), shut_out=False)
    for request, _, _ in authority.STEPS:
        began = trio.current_time()
        await attempt(request, shut_out=True)
        assert trio.current_time() - began == pytest.approx(authority.EVICT_AFTER_S, abs=1)
    assert stage.replica.cluster().ca_bundle.count(b"BEGIN CERTIFICATE") == 1


@staged(**ONE_NODE)
async def test_a_refusal_counts_the_clients_that_it_does_not_name(stage):
    await step(stage, "ca_rotate")
    sessions = range(outdated_clients.NAMED_MAX + 3)
    stage.shards.certificates = [ShownCertificate(session=s, name="c", serial=0) for s in sessions]
    with pytest.raises(Refused, match=r"\), 3 more: "):
        await stage.admin("ca_switch")


@staged(**ONE_NODE)
async def test_a_repeated_retirement_waits_for_the_nodes_and_changes_nothing(stage):
    await step(stage, "ca_rotate")
    await step(stage, "ca_switch")
    retired = await stage.admin("ca_retire")
    show(stage, 0)  # an evicted client does not delay the end
    with pytest.raises(Refused, match="node m1 has not renewed"):
        await stage.admin("ca_retire")
    await issue(stage, "m1", "meta", 1)
    assert await stage.admin("ca_retire") == retired
    assert stage.replica.cluster().authority == retired["version"]


@staged(**ONE_NODE)
async def test_a_node_that_has_not_loaded_its_certificate_delays_a_step(stage):
    async def call(_method, request, **_options):
        return SimpleNamespace(value=await stage.admin(request.command))

    async def connect(_host, _port):
        if presented is None:
            raise Unavailable("no route")
        return SimpleNamespace(peer_serial=presented, close=lambda: None)

    process = SimpleNamespace(
        leader=SimpleNamespace(call=call),
        transport=SimpleNamespace(connect=connect),
        view=stage.view,
    )
    presented = await issue(stage, "m1", "meta", 1)
    check = partial(authority.require_loaded, process, await authority.survey(process))
    with pytest.raises(Unavailable, match="node m1 has not stored"):
        await check()
    issued = await issue(stage, "m1", "meta", 1)
    for presented in (presented, None):  # noqa: B007, B020 - then it is stopped for a repair
        with pytest.raises(Unavailable, match="node m1 has not stored"):
            await check()
    behind_a_firewall = await authority.survey(process)
    assert await authority.require_loaded(process, behind_a_firewall) == ["meta node m1"]
    presented = issued
    assert await check() == []
    presented = None
    await stage.replica.propose(commands.RevokeCertificates(serials=(issued,)))
    assert await check() == []


def call_as_site(stage, serial):
    context = SimpleNamespace(peer=SimpleNamespace(role="site", serial=serial))
    stage.server.handlers[ROOT_MAP](context, root.GetMap(have_epoch=0), b"")


@staged(**ONE_NODE)
async def test_each_step_waits_until_the_other_site_calls_with_a_new_certificate(stage):
    serial = await issue(stage, "site-b", "site")
    await step(stage, "ca_rotate")
    for command in ("ca_switch", "ca_retire"):
        call_as_site(stage, serial)
        serial = await issue(stage, "site-b", "site")  # the reply has not arrived
        with pytest.raises(Refused, match="site site-b has not shown"):
            await stage.admin(command)
        call_as_site(stage, serial)
        await step(stage, command)


@staged(**ONE_NODE)
async def test_a_site_is_evicted_only_after_its_time_to_call_and_a_forgotten_one_at_once(stage):
    async def call(request):
        return await step(stage, request.RULES.name, **admin.plain(request))

    serial = await issue(stage, "site-b", "site")
    await step(stage, "ca_rotate")
    began = trio.current_time()
    await authority.call_until_accepted(call, admin.CaSwitch(), 60, shut_out=True)
    assert trio.current_time() - began == pytest.approx(authority.EVICT_SITE_AFTER_S, abs=1)
    assert authority.EVICT_SITE_AFTER_S > VISIT_EVERY_S + 2 * VISIT_S
    await stage.replica.propose(commands.RevokeCertificates(serials=(serial,)))
    await step(stage, "ca_retire")


async def rotate_past_a_revoked_node(stage):
    serial = await issue(stage, "m1", "meta", 1)
    await stage.replica.propose(commands.RevokeCertificates(serials=(serial,)))
    for command in ("ca_rotate", "ca_switch", "ca_retire", "ca_retire"):
        await stage.admin(command)


@staged(**ONE_NODE)
async def test_a_revoked_node_does_not_delay_a_rotation(stage):
    await rotate_past_a_revoked_node(stage)
    assert stage.replica.cluster().authority == 3


@pytest.mark.old_level
@staged(**ONE_NODE, level=levels.REVOKED_NODES - 1)
async def test_an_older_level_waits_for_a_revoked_node_as_older_replicas_do(stage):
    with pytest.raises(Refused, match="node m1 has not renewed"):
        await rotate_past_a_revoked_node(stage)


@staged(**ONE_NODE)
async def test_the_master_key_is_replaced_only_once_the_old_ca_is_retired(stage):
    for command in ("ca_rotate", "ca_switch"):
        await step(stage, command)
        with pytest.raises(Refused, match="a CA rotation is unfinished"):
            await stage.admin("job_start", kind="master-key")
    await stage.admin("ca_retire")
    with pytest.raises(Refused, match="a CA rotation is unfinished"):
        await stage.admin("job_start", kind="master-key")
    await issue(stage, "m1", "meta", 1)
    await stage.admin("job_start", kind="master-key")


@staged(**ONE_NODE)
async def test_the_slower_of_two_rotations_is_told_of_the_other(stage):
    for command in ("ca_rotate", "ca_rotate", "ca_switch"):
        await step(stage, command)
    with pytest.raises(NotFound, match="another command is rotating the CA"):
        await stage.admin("ca_switch")


@staged(**ONE_NODE)
async def test_the_only_metadata_node_is_not_revoked(stage):
    serial = await issue(stage, "m1", "meta", 1)
    for selection in ({"name": "m1", "role": "meta"}, {"serial": f"{serial:016x}"}):
        with pytest.raises(Refused, match="no majority without m1"):
            await stage.admin("revoke", **selection)
    await issue(stage, "m1", "meta", 1)
    assert await stage.admin("revoke", serial=f"{serial:016x}") == {"revoked": 1}  # an old one


@staged(machines=())
async def test_one_of_three_metadata_nodes_is_revoked_but_not_a_second(stage):
    for number in (2, 3):
        await issue(stage, f"m{number}", "meta", number)
    assert (await stage.admin("revoke", name="m3", role="meta"))["revoked"]
    assert not (await stage.admin("revoke", name="m3", role="meta"))["revoked"]
    with pytest.raises(Refused, match="no majority without m2"):
        await stage.admin("revoke", name="m2", role="meta")
