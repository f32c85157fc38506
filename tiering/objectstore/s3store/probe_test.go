package s3store_test

import (
	"errors"
	"net/http"
	"testing"

	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/cloudconfig"
	"github.com/malachilog/malachi/tiering/objectstore/objecttest"
	"github.com/malachilog/malachi/tiering/objectstore/s3store"
)

// TestPutDamaged: the bytes reach the store, which refuses them; one that does not compare is found
// out.
func TestPutDamaged(t *testing.T) {
	g := objecttest.StartGateway(t)
	p := objecttest.StartProxy(t, g.URL)
	for _, sums := range []cloudconfig.Checksums{cloudconfig.CRC32C, cloudconfig.MD5, cloudconfig.NoChecksums} {
		b := open(t, g, s3store.Config{Bucket: g.Bucket(t), Endpoint: p.URL, Checksums: sums})
		err := b.PutDamaged(t.Context(), "o")
		if !errors.Is(err, objectstore.ErrCorrupt) {
			t.Errorf("%s: got %v, want ErrCorrupt", sums, err)
		}
		var e *objectstore.Error
		if errors.As(err, &e) && (e.Status == 400) != (sums != cloudconfig.NoChecksums) {
			t.Errorf("%s: the store was not asked: %v", sums, err)
		}
		if sums == cloudconfig.NoChecksums {
			continue
		}
		p.Add(objecttest.Fault{
			Match: objecttest.Method(http.MethodPut, ""), Answer: func(http.ResponseWriter, *http.Request) {},
		})
		if err := b.PutDamaged(t.Context(), "o"); err != nil || p.Heal() != 1 {
			t.Errorf("%s: a store that takes everything: %v", sums, err)
		}
	}
}
