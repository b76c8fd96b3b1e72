"""Runs the playbook of deploy/ansible against guests, over SSH and sudo."""

from __future__ import annotations

import json
import os
import re
import subprocess
from pathlib import Path

from tests.guests.guest import WiredGuest
from tests.guests.software import TOP
from tests.system.cluster import run

IMAGE_PACKAGES = ("openssh-server", "sudo")
RUN_S = 1800


class Playbook:
    """The Ansible control machine, which runs the deployment playbook against test guests.

    Tests fill in `variables`, and each guest's own in `hosts`.
    """

    def __init__(self, directory: Path, machines: tuple[WiredGuest, ...]) -> None:
        self._directory = directory
        self._machines = machines
        self._runs = 0
        key, known = directory / "ssh-key", directory / "known_hosts"
        run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key)
        for guest in machines:
            guest.run("useradd --create-home admin")
            guest.write("/home/admin/.ssh/authorized_keys", key.with_suffix(".pub").read_text())
            guest.write("/etc/sudoers.d/admin", "admin ALL=(ALL) NOPASSWD: ALL\n")
            host_key = (guest.root / "etc/ssh/ssh_host_ed25519_key.pub").read_text()
            with known.open("a") as file:
                file.write(f"{guest.address} {host_key}")
        self.variables = {
            "ansible_user": "admin",
            "ansible_ssh_private_key_file": str(key),
            "ansible_ssh_common_args": f"-F none -oIdentityAgent=none -oUserKnownHostsFile={known}",
        }
        self.hosts = {
            guest.name: {"ansible_host": guest.address, "cfs_host": f"{guest.name}.example"}
            for guest in machines
        }

    def run(self, *options: str, playbook: str = "site.yml", succeeds: bool = True) -> str:
        """Run the playbook inside the guests' network, and return its output."""
        command = ["ansible-playbook", "--inventory", self._inventory(), *options, playbook]
        return self._run(command, TOP / "deploy/ansible", succeeds=succeeds)

    def make_deploy(self) -> str:
        """Run the playbook as the deploy workflow does, and return its output."""
        command = [
            "make",
            "deploy",
            f"INVENTORY={self._inventory()}",
            f"RELEASE={Path(self.variables['cfs_package']).parent}",
            f"RELEASE_KEY={self.variables['cfs_release_key']}",
        ]
        return self._run(command, TOP, succeeds=True)

    def _inventory(self) -> Path:
        inventory = self._directory / "inventory.json"
        inventory.write_text(json.dumps({"cfs": {"vars": self.variables, "hosts": self.hosts}}))
        return inventory

    def _run(self, command: list, directory: Path, *, succeeds: bool) -> str:
        self._runs += 1
        log = self._directory / f"{self._runs}.log"
        environment = {
            "PATH": os.environ["PATH"],
            "LC_ALL": "C.UTF-8",
            "ANSIBLE_TIMEOUT": "120",
            "ANSIBLE_HOME": str(self._directory),
            "ANSIBLE_SSH_CONTROL_PATH_DIR": str(self._directory),
        }
        with log.open("w") as output:
            done = subprocess.run(
                [*self._machines[0].in_network, *command],
                cwd=directory,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                timeout=RUN_S,
                check=False,
            )
        assert (done.returncode == 0) == succeeds, log.read_text()[-5000:]
        return log.read_text()

    def changed_hosts(self, output: str) -> set[str]:
        """Return the machines that an Ansible run changed, according to its recap."""
        counts = dict(re.findall(r"^(\S+) +: ok=\d+ +changed=(\d+)", output, re.MULTILINE))
        assert counts.keys() == self.hosts.keys()
        return {name for name, count in counts.items() if int(count)}
