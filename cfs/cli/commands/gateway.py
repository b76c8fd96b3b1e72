"""`cfs gateway`: list gateways and their clients, and manage floating IP addresses."""

from __future__ import annotations

import json
from typing import Annotated

import msgspec
import typer

from cfs.cli.calls import call_admin
from cfs.cli.commands.status import fetch
from cfs.cli.location import ADMIN, Administrator, AnyMember
from cfs.cli.member_names import member_named
from cfs.cli.output.gateways import addresses_of, print_table
from cfs.cli.output.report import Json, report
from cfs.core.api import admin
from cfs.core.api.cluster import Role
from cfs.core.api.gateways import ServiceReport
from cfs.fs.display.escaping import one_line
from cfs.fs.node.quantity import ConfigurationError

app = typer.Typer(help="List gateways, and manage their service addresses.", no_args_is_help=True)
address_app = typer.Typer(
    help="Manage the floating IP addresses that NFS and SMB gateways share.", no_args_is_help=True
)
app.add_typer(address_app, name="address")

Address = Annotated[str, typer.Argument(help="An IPv4 address.")]
_NO_SERVICE = ServiceReport(protocol="", listen="")


@app.command("list")
def list_gateways(directory: AnyMember = ADMIN, as_json: Json = False) -> None:  # noqa: FBT002
    """List the gateways with their protocols, service addresses and connected clients."""
    status = fetch(directory)
    if as_json:
        plain = [
            {**msgspec.to_builtins(gateway), "addresses": addresses_of(status, gateway)}
            for gateway in status.gateways
        ]
        typer.echo(json.dumps(plain, indent=2))
        return
    rows = [
        (
            g.name,
            g.state,
            s.protocol,
            s.listen,
            " ".join(addresses_of(status, g)),
            " ".join(s.clients),
        )
        for g in status.gateways
        for s in g.services or (_NO_SERVICE,)
    ]
    columns = "gateway", "state", "protocol", "listens at", "service addresses", "clients"
    print_table(columns, rows, "No gateway has reported.")


@app.command()
def forget(
    name: Annotated[str, typer.Argument(help="A gateway, or its machine.")],
    directory: Administrator = ADMIN,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Stop reporting a gateway that is permanently down.

    This does not revoke its certificate; see `cfs node revoke`.
    """
    name = member_named(directory, name, [Role.GATEWAY])
    call_admin(directory, admin.GatewayForget(name=name))
    report("forgotten", f"gateway {one_line(name)} is no longer listed", as_json=as_json, name=name)


@app.command("allow-volumes")
def allow_volumes(
    name: Annotated[str, typer.Argument(help="A gateway, or its machine.")],
    directory: Administrator = ADMIN,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Let a gateway that serves only the default volume serve all volumes.

    Restart the gateway afterwards. It then obtains a new certificate, and the keys of every volume.
    A gateway has these already, unless it joined for the default volume only.
    """
    name = member_named(directory, name, [Role.GATEWAY])
    restart = call_admin(directory, admin.GatewayAllowVolumes(name=name)).restart
    outcome = "serves all volumes once you restart it" if restart else "already reaches all volumes"
    message = f"gateway {one_line(name)} {outcome}"
    report("allowed", message, as_json=as_json, name=name, restart=restart)


@app.command()
def domains(
    allowed: Annotated[
        list[str] | None,
        typer.Argument(help="Domains, addresses and networks, which replace the current ones."),
    ] = None,
    unlimited: Annotated[bool, typer.Option("--any", help="Remove the limit.")] = False,  # noqa: FBT002
    directory: Administrator = ADMIN,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Show or limit the names for which gateways get HTTPS certificates.

    A domain includes its subdomains, and localhost is always allowed. The limit applies to
    `cfs serve gateway --https` at this site, from a gateway's next start or within 12 hours.
    """
    if allowed and unlimited:
        raise ConfigurationError("--any removes the limit; omit it, or the domains")
    if allowed or unlimited:
        reply = call_admin(directory, admin.GatewayDomainsSet(domains=tuple(allowed or ())))
    else:
        reply = call_admin(directory, admin.GatewayDomainsGet())
    message = f"gateways get HTTPS certificates for {', '.join(reply.domains) or 'any name'}"
    typer.echo(json.dumps(admin.plain(reply)) if as_json else message)


@address_app.command()
def add(address: Address, directory: Administrator = ADMIN, as_json: Json = False) -> None:  # noqa: FBT002
    """Add a service address, which moves to another gateway when its gateway fails.

    Choose an unused address in the gateways' subnet, and let clients mount from it.
    """
    changed = all(known.address != address for known in fetch(directory).addresses)
    call_admin(directory, admin.GatewayAddressAdd(address=address))
    message = f"added {address}; 'cfs gateway address list' shows which gateway serves it"
    report("added", message, as_json=as_json, address=address, changed=changed)


@address_app.command("list")
def list_addresses(directory: AnyMember = ADMIN, as_json: Json = False) -> None:  # noqa: FBT002
    """List the service addresses and the gateway that serves each."""
    addresses = fetch(directory).addresses
    if as_json:
        typer.echo(json.dumps(msgspec.to_builtins(addresses), indent=2))
        return
    rows = [(a.address, a.gateway or "(none)") for a in addresses]
    print_table(("address", "gateway"), rows, "There are no service addresses.")


@address_app.command()
def remove(address: Address, directory: Administrator = ADMIN, as_json: Json = False) -> None:  # noqa: FBT002
    """Remove a service address. Clients that have mounted from it will hang."""
    call_admin(directory, admin.GatewayAddressRemove(address=address))
    report("removed", f"removed {address}", as_json=as_json, address=address)
