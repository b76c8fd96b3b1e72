"""`make acceptance` and `make rotation`: the tests beyond `make test`, and their records.

gate      every case at a small size, on one commit; a release requires it
rotation  full sizes, fresh seeds and slow environments, least recently run first
parts     the named parts, and their test modules
tree      identifies the tested code
runner    runs pytest
recorder  the pytest plugin that records each result
stopping  the pytest plugin that ends a run early, with its teardown
record    the attempts, and their summary
"""
