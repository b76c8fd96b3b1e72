"""Turns the manual into a site with MkDocs; see `mkdocs.yml`.

hooks      the navigation, and the pages from outside `docs/`
reference  the command reference and the glossary
"""
