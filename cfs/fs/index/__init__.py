"""The file index: a disposable copy of all names and attributes in Parquet, queried with DuckDB.

`docs/design/index.md` has the design. In the metadata node, which never imports DuckDB:

service   runs the index on demand, and sends queries to it
feeder    copies records from the shard leaders to the writer
child     starts, calls and kills one child process
tasks     the messages to the child processes
results   the pages of large query results, on disk

In the child processes:

worker    the main loop and its resource limits
sandbox   confines the process with Landlock and seccomp
database  opens DuckDB with limits, and checksums Parquet files
writer    turns records into Parquet files
schema    the tables that SQL sees
queries   rankings, searches and administrators' SQL
"""
