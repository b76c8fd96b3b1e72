"""The `cfs` command line: parses options, calls the cluster and prints the results.

Commands and output
    main            the entry point, command tree and exit codes
    commands/       one module per command or command group
    output/         tables, progress bars, JSON events and escaping

Reaching the cluster
    location        finds the identity directory that a command uses
    calls           sends one request to the root leader
    survivor_check  checks that the quorum is lost before it is recovered
    quorum_probe    fails a request early if the cluster has no quorum
    waiting         polls until a transient condition has passed
    member_names    lets a machine's name stand for one of its members
    index_calls     queries the file index
    propagation     waits until clients and gateways have a changed setting

Mounts and files
    mount_options   mount options and their fstab syntax
    mount_daemon    assembles a mount daemon
    serving         the life cycle of a mount daemon
    mounted         translates local paths to CFS paths
    mount_control   sends control requests to a mount daemon
    local_losses    shows what the mounts have lost, and the stopped programs
    bench_mount     syncs a mount for `cfs bench`, and reads its counters
    copy_job        starts the job of a clone or snapshot restore
    trees           compares two directory trees
    mount_calls     the system calls of `cfs trash` and `cfs undelete`
    recreated       recreates the parents of a restored path

Nodes
    joining         enrols a machine with all its roles
    reinstall       continues a setup after the loss of the system disk
    authority       the steps of a CA rotation
    node_files      safe access by root to an unprivileged node's files
    handover        transfers a node's files to its user
    unit_disks      checks that the systemd units can use a disk
    units           starts, finds and reloads systemd units
    backup_store    opens the destination of a backup
    aws_keys        finds the key for an S3 service
    backup_options  the shared arguments of `cfs backup`
    repository      opens the destination of `cfs backup`, with its keys
    secret_input    reads the secret of an S3 key
    legacy_import   imports MinIO's keys below level 13
    saved_key       reads a saved master key or its shares
    key_shares      splits the master key into shares, and combines them
    cache_options   the --cache-dir and --cache-size options
    metrics_option  the shared --metrics option
    smb_passwords   reads the password of an SMB or domain user
    client_node     the former location of `open_files`

Parts of `cfs up`
    mount_check     the smoke test of the new mount
    gateway_volumes what the commands for S3, NFS and SMB share to serve volumes
    embedded_s3     the S3 gateway inside the mount daemon
    up_metrics      the Prometheus configuration
    up_gateway      the gateway for NFS, SMB and a chosen S3 address
    up_plan         the nodes to run
    up_disks        the data disks
    up_state        the lock on the state directory, and which processes belong to it
    up_key          the S3 access key
    up_foreground   stops the cluster when the command is told to end
    up_smb          the SMB share and its user

Help and generated files
    sections        the grouping of commands in --help
    spellings       the former spellings of commands, and suggestions for a wrong guess
    examples        commented examples for --help and man pages
    completion      shell completion and fast command listings
    manual          man pages; run by `make man`
    reference       the configuration reference
    formats         the list of stored formats
    recoveries_page the table of what each recovery brings back
    settings_page   the table of cluster settings
"""
