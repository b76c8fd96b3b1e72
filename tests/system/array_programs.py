"""Uses zarr, xarray and dask on `cfs://` URLs; `test_python_api.py` runs it with those installed.

The argument is a mount of the same cluster, through which the results are read back.
"""

import sys
from pathlib import Path

import dask
import dask.dataframe
import distributed
import fsspec
import numpy as np
import pandas as pd
import xarray as xr
import zarr


def use_zarr(mount: Path, values: np.ndarray) -> None:
    array = zarr.open("cfs:///arrays/plain", mode="w", shape=values.shape, chunks=(20, 30))
    array[:] = values
    array[:20] = 0  # this removes the chunks
    for store in (
        "cfs:///arrays/plain",
        "simplecache::cfs:///arrays/plain",
        mount / "arrays/plain",
    ):
        assert (zarr.open(store, mode="r")[20:] == values[20:]).all()
        assert not zarr.open(store, mode="r")[:20].any()


def use_dask(mount: Path, grid: xr.Dataset, name: str) -> None:
    top = f"cfs:///arrays/{name}"
    for _ in range(2):  # the second store replaces the first
        grid.chunk(x=20).to_zarr(f"{top}/grid", mode="w")
    grid.chunk(x=20).to_zarr(f"{top}/grid", append_dim="x")
    doubled = xr.concat([grid, grid], "x")
    assert xr.open_zarr(f"{top}/grid").compute().equals(doubled)
    assert xr.open_dataset(mount / f"arrays/{name}/grid", engine="zarr").equals(doubled)
    file = fsspec.filesystem("cfs").open("/arrays/grid.nc")
    assert xr.open_dataset(file, engine="h5netcdf", chunks={"x": 20}).compute().equals(grid)
    table = dask.dataframe.from_pandas(pd.DataFrame({"n": range(100)}), npartitions=3)
    table.to_parquet(f"{top}/table")
    assert dask.dataframe.read_parquet(f"{top}/table")["n"].sum().compute() == 4950


def main(mount: Path) -> None:
    values = np.random.default_rng(1).random((40, 60))
    grid = xr.Dataset({"t": (("x", "y"), values)})
    use_zarr(mount, values)
    with fsspec.open("cfs:///arrays/grid.nc", "w+b") as file:
        grid.to_netcdf(file, engine="h5netcdf")
    with fsspec.open("blockcache::cfs:///arrays/grid.nc") as file:
        assert xr.open_dataset(file, engine="h5netcdf").equals(grid)
    for scheduler in ("threads", "processes"):
        with dask.config.set(scheduler=scheduler, num_workers=1 + (scheduler == "threads")):
            use_dask(mount, grid, scheduler)
    with distributed.Client(n_workers=2, host="127.0.0.1", dashboard_address=None):
        use_dask(mount, grid, "distributed")
    print("done")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
