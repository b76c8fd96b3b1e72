"""Commands that withdraw a right name the gateways that have not confirmed the change."""

from tests.system.cluster import cfs, paused

OPTIONS = ("--meta", 1, "--storage", 1, "--profile", "1+0", "--shards", 1, "--nfs")


def test_only_a_running_gateway_confirms_that_an_export_has_ended(cluster):
    def export(verb, network):
        options = "--to", network, "--dir", cluster.state / "admin"
        return cfs("nfs", "export", verb, cluster.mount, *options).stderr

    for network in "192.0.2.1", "192.0.2.2":
        export("add", network)
    assert not export("remove", "192.0.2.1")
    with paused(int((cluster.state / "gateway/run.pid").read_text().split()[0])):
        assert "has not confirmed the change" in export("remove", "192.0.2.2")
