"""Storage classes: their commands, and keeping every file's data in its class.

service    declares the feature, and runs the worker and the jobs
commands   creates and changes classes, and assigns them to directories
labels     records the classes of the storage nodes' disks
tree       walks directories, and gives every inode the class of its directory
sorter     moves the chunks that are in another class than their files
kinds      the kinds of this package's problems in `cfs status`
"""
