"""`cfs node lost` and the manual name the secrets that outlive a revocation."""

from pathlib import Path

import pytest

from cfs.cli.commands.lost import Reach, _take, advice, link_advice
from cfs.core.api.cluster import Role
from cfs.core.api.methods import BY_NAME
from cfs.core.api.secret_holders import SECRETS
from cfs.core.api.volumes import DEFAULT_SCOPE, Scope
from cfs.core.errors import Refused

REMAINS = {role: advice("lost", role, Reach()) for role in Role}
REMEDIES = {
    "root.keys": "cfs key rotate --reseal",
    "root.smb": "cfs smb user add",
    "root.tier": "cfs tier set",
    "root.web": "cfs cluster rotate-ca",
}


@pytest.mark.parametrize("method", REMEDIES)
def test_every_role_that_can_obtain_a_secret_is_told_to_replace_it(method):
    for role in {Role.META, *BY_NAME[method].callers}:
        assert any(REMEDIES[method] in step for step in REMAINS[role]), role


def test_a_lost_client_exposes_the_s3_keys_and_a_reader_does_not():
    told = {role for role in Role if any("S3 keys" in step for step in REMAINS[role])}
    assert told == {Role.META, Role.ADMIN, Role.CLIENT, Role.GATEWAY, Role.SITE}


@pytest.mark.parametrize("role", [Role.CLIENT, Role.READER])
def test_a_lost_tenant_exposes_only_the_keys_of_its_volume(role):
    (step,) = advice("laptop", role, Reach(Scope(tenant=True), "red"))
    assert step.endswith("cfs key rotate --volume red --reseal")


def test_a_gateway_of_the_default_volume_exposes_no_secret_of_another():
    steps = advice("gateway", Role.GATEWAY, Reach(DEFAULT_SCOPE, "default"))
    assert any("S3 keys" in step for step in steps)
    assert not any("volumes" in step for step in steps)


def test_a_lost_metadata_node_is_cut_off_from_the_other_site_at_the_primary():
    assert "first run cfs site forget b " in link_advice("a", "b", "writes")
    for role in ("follows", "aside"):
        assert "first run there cfs site forget b and" in link_advice("b", "a", role)


def test_a_refused_key_rotation_does_not_hide_the_remaining_steps():
    def steps(*done):
        yield from done
        raise Refused("run this command at the primary")

    done, refusal = _take(steps("revoked"), as_json=True)
    assert done == ["revoked"]
    assert str(refusal).endswith("a later step was refused: run this command at the primary")
    with pytest.raises(Refused):
        _take(steps(), as_json=False)


def test_the_manual_has_the_table_of_secrets():
    cells = [
        (s.name, ", ".join(sorted(s.receivers)) or "none", s.audience if s.receivers else "")
        for s in SECRETS
    ]
    rows = [f"| {' | '.join(row)} |\n" for row in cells]
    page = (Path(__file__).parents[3] / "docs/security.md").read_text()
    assert f"|---|---|---|\n{''.join(rows)}\n" in page
