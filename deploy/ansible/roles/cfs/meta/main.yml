---
galaxy_info:
  author: The CFS authors
  description: Installs CFS and builds one site, or two that replicate
  license: Apache-2.0
  min_ansible_version: "2.14"
  platforms:
    - name: Debian
      versions: [all]
dependencies: []
