package memstore_test

import (
	"testing"

	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
	"github.com/malachilog/malachi/tiering/objectstore/objecttest"
)

func TestSuite(t *testing.T) {
	for name, cfg := range map[string]memstore.Config{"Checksums": {}, "NoChecksums": {NoChecksums: true}} {
		t.Run(name, func(t *testing.T) {
			objecttest.Run(t, objecttest.Driver{
				Small: true, Open: func(*testing.T) (there, missing objectstore.Bucket) {
					gone := memstore.New(cfg)
					gone.Vanish()
					return memstore.New(cfg), gone
				},
			})
		})
	}
}
