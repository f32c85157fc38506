package s3store_test

import (
	"errors"
	"fmt"
	"net/http"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/objecttest"
	"github.com/malachilog/malachi/tiering/objectstore/s3store"
)

// TestRules: which lifecycle rules are about our objects, and what versioning means together with
// them.
func TestRules(t *testing.T) {
	g := objecttest.StartGateway(t)
	p := objecttest.StartProxy(t, g.URL)
	b := open(t, g, s3store.Config{Bucket: "b", Endpoint: p.URL})
	const noncurrent = `<Rule><ID>old</ID><Status>Enabled</Status><Filter/><NoncurrentVersionExpiration><NoncurrentDays>3</NoncurrentDays></NoncurrentVersionExpiration></Rule>`
	rule := func(id, status, where, what string) string {
		return fmt.Sprintf("<Rule><ID>%s</ID><Status>%s</Status>%s%s</Rule>", id, status, where, what)
	}
	const expire, all = "<Expiration><Days>30</Days></Expiration>", "<Filter/>"
	for name, c := range map[string]struct {
		rules, versioning string
		want              objectstore.Rules
	}{
		"none": {"", "", objectstore.Rules{}},
		"all":  {rule("r", "Enabled", all, expire), "", objectstore.Rules{Expire: []string{"r"}}},
		"above": {
			rule("r", "Enabled", "<Filter><Prefix>mala</Prefix></Filter>", expire),
			"", objectstore.Rules{Expire: []string{"r"}},
		},
		"below, old style": {
			rule("r", "Enabled", "<Prefix>malachi/logs</Prefix>", expire), "", objectstore.Rules{Expire: []string{"r"}},
		},
		"beside": {
			rule("r", "Enabled", "<Filter><Prefix>other/</Prefix></Filter>", expire), "", objectstore.Rules{},
		},
		"off": {rule("r", "Disabled", all, expire), "", objectstore.Rules{}},
		"tagged": {
			rule("r", "Enabled", "<Filter><Tag><Key>k</Key><Value>v</Value></Tag></Filter>", expire),
			"", objectstore.Rules{},
		},
		"markers": {
			rule("r", "Enabled", all,
				"<Expiration><ExpiredObjectDeleteMarker>true</ExpiredObjectDeleteMarker></Expiration>"),
			"", objectstore.Rules{},
		},
		"archive": {
			rule("r", "Enabled", all,
				"<Transition><Days>1</Days><StorageClass>DEEP_ARCHIVE</StorageClass></Transition>"), "",
			objectstore.Rules{Archive: []string{"r"}},
		},
		"cheaper": {
			rule("r", "Enabled", all,
				"<Transition><Days>1</Days><StorageClass>STANDARD_IA</StorageClass></Transition>"),
			"", objectstore.Rules{},
		},
		"versions":     {"", "<Status>Enabled</Status>", objectstore.Rules{KeepsDeleted: true}},
		"for a while":  {noncurrent, "<Status>Enabled</Status>", objectstore.Rules{}},
		"no more ones": {"", "<Status>Suspended</Status>", objectstore.Rules{}},
	} {
		t.Run(name, func(t *testing.T) {
			answer := objecttest.S3Error(404, "NoSuchLifecycleConfiguration")
			if c.rules != "" {
				answer = func(w http.ResponseWriter, _ *http.Request) {
					fmt.Fprintf(w, "<LifecycleConfiguration>%s</LifecycleConfiguration>", c.rules)
				}
			}
			p.Add(objecttest.Fault{Match: objecttest.Method(http.MethodGet, "lifecycle"), Answer: answer})
			p.Add(objecttest.Fault{
				Match: objecttest.Method(http.MethodGet, "versioning"),
				Answer: func(w http.ResponseWriter, _ *http.Request) {
					fmt.Fprintf(w, "<VersioningConfiguration>%s</VersioningConfiguration>", c.versioning)
				},
			})
			got, err := b.Rules(t.Context(), "malachi/")
			if d := cmp.Diff(c.want, got); d != "" || err != nil {
				t.Errorf("%v %s", err, d)
			}
			if n := p.Heal(); n != 2 {
				t.Errorf("%d questions", n)
			}
		})
	}
}

// TestPutDamaged: the bytes reach the store, which refuses them; one that does not compare is found
// out.
func TestPutDamaged(t *testing.T) {
	g := objecttest.StartGateway(t)
	p := objecttest.StartProxy(t, g.URL)
	for _, sums := range []s3store.Checksums{s3store.CRC32C, s3store.MD5, s3store.NoChecksums} {
		b := open(t, g, s3store.Config{Bucket: g.Bucket(t), Endpoint: p.URL, Checksums: sums})
		err := b.PutDamaged(t.Context(), "o")
		if !errors.Is(err, objectstore.ErrCorrupt) {
			t.Errorf("%s: %v", sums, err)
		}
		var e *objectstore.Error
		if errors.As(err, &e) && (e.Status == 400) != (sums != s3store.NoChecksums) {
			t.Errorf("%s: the store was not asked: %v", sums, err)
		}
		if sums == s3store.NoChecksums {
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
