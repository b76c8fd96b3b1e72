"""The playbook switches a gateway between its unprivileged unit and the SMB unit."""

import pytest

from tests.guests.guest import guests
from tests.guests.image import base_image
from tests.guests.playbook import IMAGE_PACKAGES, Playbook
from tests.guests.repository import add_repository, download
from tests.guests.test_playbook import AVAILABLE

pytestmark = pytest.mark.acceptance


def test_the_directory_belongs_to_the_user_that_the_gateway_runs_as(deb, tmp_path):
    repository = download(tmp_path / "debian", base_image(IMAGE_PACKAGES), AVAILABLE)
    with guests(tmp_path / "guests", "a", packages=IMAGE_PACKAGES) as (guest,):
        add_repository(guest, repository)
        playbook = Playbook(tmp_path, (guest,))
        playbook.variables |= {
            "cfs_package": str(deb),
            "cfs_profile": "1+0",
            "cfs_init_options": ["--shards=1", "--groups=16"],
            "cfs_roles": ["meta", "storage", "gateway"],
        }
        s3, smb = ("s3", "cfs-gateway", "cfs"), ("smb", "cfs-smb-gateway", "root")
        for protocol, unit, user in (s3, smb, s3):
            playbook.variables["cfs_gateway_protocols"] = [protocol]
            playbook.run()
            guest.run(f"systemctl is-active {unit}")
            assert guest.output(f"find /var/lib/cfs/gateway ! -user {user}") == ""
