# The manual as a site: `make docs`. tools/site adds the navigation and the generated pages.
site_name: CFS manual
site_dir: cfs/fs/console/manual
use_directory_urls: false
strict: true
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
hooks:
  - tools/site/hooks.py
theme:
  name: material
  font: false
  features: [content.code.copy, navigation.footer, navigation.prune, search.highlight]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default}
    - {media: "(prefers-color-scheme: dark)", scheme: slate}
plugins:
  - search:
      separator: '[\s\-,:!=\[\]()"`/]+|\.(?!\d)'
markdown_extensions:
  - def_list
  - sane_lists
  - tables
  - pymdownx.superfences
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}
