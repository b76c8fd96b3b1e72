"""A test program that accesses the S3 gateway with pandas and DuckDB.

Run it as `analyst.py ADDRESS`, in the `clients.in` environment.

The bucket `tables` has `sales.csv`. DuckDB goes through s3fs: its own client is an extension that
it would download.
"""

import sys

import duckdb
import pandas as pd
import s3fs


def main(address: str) -> None:
    options = {"endpoint_url": address}
    sales = pd.read_csv("s3://tables/sales.csv", storage_options=options)
    sales.groupby("shop").sum().to_csv("s3://tables/by pandas/sums.csv", storage_options=options)

    files = s3fs.S3FileSystem(**options, use_listings_cache=False)
    base = duckdb.connect(config={"autoinstall_known_extensions": False})
    base.register_filesystem(files)
    base.sql("COPY (FROM 's3://tables/sales.csv') TO 's3://tables/parquet/sales.parquet'")
    files.copy("tables/parquet/sales.parquet", "tables/parquet/again.parquet")
    totals = base.sql("SELECT count(*), sum(price) FROM 's3://tables/parquet/*.parquet'")
    print(*totals.fetchall()[0])
    files.rm("tables/parquet", recursive=True)


if __name__ == "__main__":
    main(sys.argv[1])
