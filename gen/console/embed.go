// Package console embeds the web console, which `make generate` builds from console/ into dist.
package console

import "embed"

// Files holds the directory dist.
//
//go:embed dist
var Files embed.FS
