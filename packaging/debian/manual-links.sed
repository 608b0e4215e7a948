# The package and the site have the changelog in one directory with the manual's pages.
s,](\.\./CHANGELOG\.md,](CHANGELOG.md,g
s,](docs/,](,g
