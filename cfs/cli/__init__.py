"""The command line: the only place that wires objects and reads configuration.

One module a command
    main        the Typer tree, exit codes
    cluster     cfs cluster init, rotate-ca (authority: its steps)
    node        cfs node token, join, list, revoke (joining: a machine with all its roles)
    admin       cfs admin: its commands' tree
    admin_node  cfs admin node add, drain, remove, set, list
    jobs        cfs admin jobs, cfs admin job; starting and following long operations
    serve       cfs serve meta, cfs serve storage
    mount       cfs mount (mount_options: its options, also as fstab spells them)
    mount_helper  cfs mount-helper: what mount(8) runs
    umount      cfs umount
    status      cfs status
    up, down    cfs up, cfs down: a whole cluster on this machine (trial: is the mount usable?
                up_metrics: what Prometheus reads)
    system_files  cfs install-system-files: what a system looks for outside of Python
    units       systemd units: starting them, and finding the unit of a process

Wiring
    ports         the machine a process runs on
    process       what every process is made of
    meta_node     a metadata node
    storage_node  a storage node
    client_node   a client; `open_files` for programs
    metrics       /metrics and /health of any of them (metrics_option: where)
    ask           one question to the root leader
    asked_mount   orders to a mount, as whoever runs the command

What is said of the commands
    examples      lines to type, for `--help` and manual pages
    manual        manual pages
    reference     the page on `cfs.toml`
    completion    what shells complete

location        which cluster a command is about
version         which version of the package this is
address         where a node listens, and whether others reach it there
screen          what is printed: names as they are, tables, colours
figures         sums of a status, sizes for people
report          what a command did: a sentence, or an event for programs
places          where backups lie, as people name it
watching        an answer shown again and again
meter           how far a command is that does its work itself
quantity        sizes, rates, times, counts, hosts... as people write them
configuration   cfs.toml, typed
saved_text      encodings and stray characters of text files that people saved
undelete        putting entries of the trash back (trash_entries: reading and purging them)
settling        waits until clients and gateways have polled a changed setting
recreated       directories created in the place of removed ones
logs            where log lines go
malloc          freed memory: what stays, what goes back to the system
processes       starting and stopping
node_files      how root touches the files of a node that a lesser user serves
daemons         who serves a mount point
serving         the life of a mount's daemon, up to the last byte stored
stopping        what a node waits for before it stops
"""
