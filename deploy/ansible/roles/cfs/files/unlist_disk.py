"""Deletes a path from `storage.disks` in a configuration file, and keeps the other lines."""

import json
import os
import re
import sys
import tomllib
from pathlib import Path

file, disk = Path(sys.argv[1]), sys.argv[2]
text = file.read_text()
wanted = tomllib.loads(text)
wanted["storage"]["disks"].remove(disk)
line = f"disks = {json.dumps(wanted['storage']['disks'], ensure_ascii=False)}"
array = r"""(?m)^[ \t]*disks[ \t]*=[ \t]*\[(?:"(?:[^"\\]|\\.)*"|'[^']*'|#.*|[^]"'#])*\]"""
text = re.sub(array, lambda _: line, text, count=1)
if tomllib.loads(text) != wanted:
    sys.exit(f"{file} has an unusual layout: delete {disk} from storage.disks by hand")
with file.with_suffix(".new").open("w") as new:
    new.write(text)
    new.flush()
    os.fsync(new.fileno())
file.with_suffix(".new").replace(file)
