"""POSIX and Linux conformance tables: operation, precondition and expected outcome.

table        the row syntax
words        row commands for directory entries and attributes, one system call each
open_files   row commands for open files
paths        every path-based operation with every kind of path
names        creating, removing, linking and renaming
permissions  access checks, set-id bits, sticky directories, inherited groups
contents     reading, writing, seeking, allocating, mapping, locking
metadata     attributes, extended attributes, timestamps
runner       the program that executes the rows in a directory
"""
