package doctor_test

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/tiering/doctor"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/drivers"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
	"github.com/malachilog/malachi/tiering/objectstore/objecttest"
	"github.com/malachilog/malachi/tiering/objectstore/retry"
)

// not is what is not fine: "check: level" each.
func not(found []doctor.Finding) (out []string) {
	for _, f := range found {
		if f.Level != doctor.OK {
			out = append(out, f.Check+": "+string(f.Level))
		}
	}
	return out
}

// clean fails the test if anything of an examination is left.
func clean(t *testing.T, mem *memstore.Store) {
	t.Helper()
	mem.Heal()
	mem.Reveal()
	mem.SetSkew(0)
	page, err := mem.List(t.Context(), "", "", 0)
	ups, err2 := mem.ListUploads(t.Context(), "", "", 0)
	if err = errors.Join(err, err2); err != nil || len(page.Objects) > 0 || len(ups.Uploads) > 0 {
		t.Errorf("left behind: %v, %v, %v", page.Objects, ups.Uploads, err)
	}
}

func TestHealthyBucketPasses(t *testing.T) {
	mem := memstore.New(memstore.Config{})
	found := doctor.Examine(t.Context(), mem)
	if len(found) != 12 || len(not(found)) > 0 {
		t.Errorf("got %+v, want 12 findings, all OK", found)
	}
	if found := doctor.Brief(t.Context(), mem); len(found) > 0 {
		t.Errorf("in brief: %+v", found)
	}
	clean(t, mem)
}

func TestPersistentFaultsAreReported(t *testing.T) {
	for name, c := range map[string]struct {
		fault     memstore.Fault
		skew      time.Duration
		rules     objectstore.Rules
		versioned bool
		want      []string
		says      string
		brief     []string
	}{
		"throttled": {
			fault: memstore.Fault{Kind: memstore.Throttle503}, want: []string{"put: fault"}, says: "SlowDown",
			brief: []string{"conditional put: fault"},
		},
		"broken": {
			fault: memstore.Fault{Kind: memstore.Internal500}, want: []string{"put: fault"}, says: "InternalError",
			brief: []string{"conditional put: fault"},
		},
		"silent": {
			fault: memstore.Fault{Kind: memstore.HangBefore}, want: []string{"put: fault"}, says: "gets no answer",
			brief: []string{"conditional put: fault"},
		},
		"denied": {
			fault: memstore.Fault{Kind: memstore.Denied403}, want: []string{"put: fault"}, says: "credentials",
			brief: []string{"conditional put: fault"},
		},
		"expired": {
			fault: memstore.Fault{Kind: memstore.Expired403}, want: []string{"put: fault"}, says: "expired",
			brief: []string{"conditional put: fault"},
		},
		"damages puts": {
			fault: memstore.Fault{Kind: memstore.WrongBody, Op: memstore.Put}, want: []string{"put: fault"},
			brief: []string{"conditional put: fault"},
		},
		"damages gets": {
			fault: memstore.Fault{Kind: memstore.WrongBody, Op: memstore.Get}, want: []string{"put: fault"},
			says: "different content", brief: []string{"conditional put: fault"},
		},
		"hides": {
			fault: memstore.Fault{Kind: memstore.Delayed, Op: memstore.Put}, want: []string{"put: fault"},
			brief: []string{"conditional put: fault"},
		},
		"wrong range": {
			fault: memstore.Fault{Kind: memstore.WrongBody, Op: memstore.Get, Skip: 1, Times: 1},
			want:  []string{"range: fault"}, says: "wrong data",
		},
		"no lists": {
			fault: memstore.Fault{Kind: memstore.Denied403, Op: memstore.List}, want: []string{"list: fault"},
			says: "list is denied", brief: []string{"list: fault"},
		},
		"stale lists": {
			fault: memstore.Fault{Kind: memstore.StaleList, Op: memstore.List},
			want:  []string{"list: warning", "list order: warning"},
		},
		"unconditional": {
			fault: memstore.Fault{Kind: memstore.Unconditional, Op: memstore.Put},
			want:  []string{"conditional put: fault"}, says: "If-None-Match", brief: []string{"conditional put: fault"},
		},
		"never creates": {
			fault: memstore.Fault{Kind: memstore.Precondition412, Op: memstore.Put, Skip: 1, Times: 1},
			want:  []string{"conditional put: fault"}, says: "rejects a conditional put",
		},
		"unconditional parts": {
			fault: memstore.Fault{Kind: memstore.Unconditional, Op: memstore.Complete},
			want:  []string{"multipart: warning"}, says: "safe for one cluster",
		},
		"damages parts": {
			fault: memstore.Fault{Kind: memstore.WrongBody, Op: memstore.Complete}, want: []string{"multipart: fault"},
		},
		"no parts": {
			fault: memstore.Fault{Kind: memstore.Denied403, Op: memstore.PutPart}, want: []string{"multipart: fault"},
			says: "put part is denied",
		},
		"no abort": {
			fault: memstore.Fault{Kind: memstore.Denied403, Op: memstore.Abort, Times: 1},
			want:  []string{"multipart: fault"}, says: "abort is denied",
		},
		"no checksums": {
			fault: memstore.Fault{Kind: memstore.WrongBody, Op: memstore.Put, Skip: 3, Times: 1},
			want:  []string{"checksum: fault"}, says: "checksums=none",
		},
		"ahead": {
			skew: 3 * time.Minute, want: []string{"clock: fault"}, says: "3m0s ahead", brief: []string{"clock: fault"},
		},
		"behind": {
			skew: -3 * time.Minute, want: []string{"clock: fault"}, says: "3m0s behind",
			brief: []string{"clock: fault"},
		},
		"far away": {
			skew: time.Hour, want: []string{"put: fault"}, says: "clock", brief: []string{"conditional put: fault"},
		},
		"expires": {
			rules: objectstore.Rules{Expire: []string{"tidy"}}, want: []string{"lifecycle: fault"}, says: "tidy",
		},
		"archives": {
			rules: objectstore.Rules{Archive: []string{"cold"}}, want: []string{"lifecycle: fault"}, says: "cold",
		},
		"versions":        {versioned: true, want: []string{"versioning: warning"}},
		"versions expire": {versioned: true, rules: objectstore.Rules{ExpiresNoncurrent: true}},
		"soft delete": {
			rules: objectstore.Rules{SoftDelete: 7 * 24 * time.Hour}, want: []string{"versioning: warning"},
			says: "7 days",
		},
		"no verdict on overwrites": {
			fault: memstore.Fault{Kind: memstore.Internal500, Op: memstore.Complete, Skip: 1},
			want:  []string{"multipart: warning"}, says: "not checked",
		},
		"rules denied": {
			fault: memstore.Fault{Kind: memstore.Denied403, Op: memstore.Rules},
			want:  []string{"lifecycle: warning", "versioning: warning"}, says: "s3:GetLifecycleConfiguration",
		},
		"keeps": {
			fault: memstore.Fault{Kind: memstore.DeleteNothing}, want: []string{"delete: fault"},
			says: "keeps the objects", brief: []string{"delete: fault"},
		},
		"no deletes": {
			fault: memstore.Fault{Kind: memstore.Denied403, Op: memstore.Delete}, want: []string{"delete: fault"},
			says: "delete is denied", brief: []string{"delete: fault"},
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				mem := memstore.New(memstore.Config{})
				b := retry.Wrap(mem, retry.Config{})
				arm := func() {
					mem.SetSkew(c.skew)
					mem.SetRules(c.rules)
					mem.SetVersioned(c.versioned)
					if c.fault.Kind != 0 {
						mem.Inject(c.fault)
					}
				}
				arm()
				found := doctor.Examine(t.Context(), b)
				if c.fault.Kind != 0 && mem.Heal() == 0 {
					t.Error("the fault met nothing")
				}
				text := ""
				for _, f := range found {
					if f.Level != doctor.OK {
						text += f.Text
					}
				}
				if got := not(found); !slices.Equal(got, c.want) || !strings.Contains(text, c.says) ||
					strings.Contains(text, "\n") {
					t.Errorf("got %v, want %v: %s", got, c.want, text)
				}
				if c.fault.Times == 0 && c.fault.Skip == 0 {
					arm()
					if got := not(doctor.Brief(t.Context(), b)); !slices.Equal(got, c.brief) {
						t.Errorf("in brief: %v, want %v", got, c.brief)
					}
				}
				if !slices.Contains(c.want, "delete: fault") {
					clean(t, mem)
				}
			})
		})
	}
}

func TestTransientFaultsAreIgnored(t *testing.T) {
	for _, c := range []struct {
		kind  memstore.FaultKind
		op    memstore.Op
		least int
	}{
		{memstore.Internal500, memstore.Any, 20},
		{memstore.Expired403, memstore.Any, 20},
		{memstore.LostReply, memstore.Any, 20},
		{memstore.Conflict409, memstore.Put, 4},
		{memstore.ShortBody, memstore.Get, 4},
		{memstore.Twice, memstore.Complete, 2},
		{memstore.DeleteSome, memstore.Delete, 1},
	} {
		synctest.Test(t, func(t *testing.T) {
			mem, met := memstore.New(memstore.Config{}), 0
			for skip := 0; ; skip++ {
				mem.Inject(memstore.Fault{Kind: c.kind, Op: c.op, Skip: skip, Times: 1})
				found := doctor.Examine(t.Context(), retry.Wrap(mem, retry.Config{}))
				if got := not(found); len(got) > 0 {
					t.Errorf("fault %d at request %d: %+v", c.kind, skip, found)
				}
				n := mem.Heal()
				clean(t, mem)
				if n == 0 {
					break
				}
				met += n
			}
			if met < c.least {
				t.Errorf("fault %d met %d requests", c.kind, met)
			}
		})
	}
}

func TestCanceledRunCleansUp(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		mem := memstore.New(memstore.Config{})
		mem.Inject(memstore.Fault{Kind: memstore.HangBefore, Op: memstore.Complete, Times: 1})
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		found := doctor.Examine(ctx, retry.Wrap(mem, retry.Config{}))
		if mem.Heal() != 1 || len(not(found)) == 0 || found[len(found)-1].Level != doctor.OK {
			t.Errorf("got %+v, want a problem, and a clean-up that succeeds", found)
		}
		clean(t, mem)
	})
}

// A real S3 server passes with both drivers, and common misconfigurations get one-line
// explanations.
func TestDiagnosesRealS3Server(t *testing.T) {
	g := objecttest.StartGateway(t)
	t.Setenv("AWS_ACCESS_KEY_ID", g.Access)
	t.Setenv("AWS_SECRET_ACCESS_KEY", g.Secret)
	bucket, host := g.Bucket(t), strings.TrimPrefix(g.URL, "http://")
	s3 := "?path_style=true&endpoint=" + g.URL
	for url, want := range map[string]string{
		"s3://" + bucket + "/some/prefix" + s3:                            "",
		"s3://" + bucket + s3 + "&checksums=md5":                          "",
		"s3://" + bucket + s3 + "&checksums=none":                         "",
		"minio://" + host + "/" + bucket + "?tls=false":                   "",
		"s3://not-there" + s3:                                             "there is no such bucket",
		"minio://" + host + "/not-there?tls=false":                        "there is no such bucket",
		"s3://" + bucket + "?path_style=true&endpoint=http://127.0.0.1:1": "is unreachable",
	} {
		// versitygw has no lifecycle API.
		if found := examine(t, url); (want == "" && !slices.Equal(not(found), []string{"lifecycle: warning"})) ||
			(want != "" && (len(found) != 1 || !strings.Contains(found[0].Text, want))) {
			t.Errorf("%s: got %+v, want the text %q or, if that is empty, only the lifecycle warning",
				url, found, want)
		}
	}
	t.Setenv("AWS_SECRET_ACCESS_KEY", "another")
	if found := examine(t, "s3://"+bucket+s3); len(found) != 1 ||
		!strings.Contains(found[0].Text, "does not accept the credentials") {
		t.Errorf("got %+v, want 1 result and the text %q", found, "does not accept the credentials")
	}
	t.Setenv("AWS_ACCESS_KEY_ID", "nobody")
	if found := examine(t, "s3://"+bucket+s3); len(found) != 1 ||
		!strings.Contains(found[0].Text, "does not accept the credentials") {
		t.Errorf("got %+v, want 1 result and the text %q", found, "does not accept the credentials")
	}
}

func examine(t *testing.T, url string) []doctor.Finding {
	t.Helper()
	b, err := drivers.NewOpener().Open(t.Context(), url)
	if err != nil {
		t.Fatal(err)
	}
	defer b.Close()
	return doctor.Examine(t.Context(), b)
}

// oddLister changes the listings of a bucket.
type oddLister struct {
	*memstore.Store
	ignoresAfter bool
	change       func(*objectstore.Page)
}

func (o oddLister) List(ctx context.Context, prefix, after string, limit int) (objectstore.Page, error) {
	if o.ignoresAfter {
		after = ""
	}
	page, err := o.Store.List(ctx, prefix, after, limit)
	if o.change != nil {
		o.change(&page)
	}
	return page, err
}

func TestListingsMustBeSortedAndResumable(t *testing.T) {
	for name, c := range map[string]struct {
		oddLister
		says string
	}{
		"unsorted":        {oddLister{change: func(p *objectstore.Page) { slices.Reverse(p.Objects) }}, "not sorted"},
		"ignores after":   {oddLister{ignoresAfter: true}, "start-after"},
		"never truncated": {oddLister{change: func(p *objectstore.Page) { p.More = false }}, "start-after"},
	} {
		c.Store = memstore.New(memstore.Config{})
		found := doctor.Examine(t.Context(), c.oddLister)
		if !slices.Equal(not(found), []string{"list order: fault"}) ||
			!slices.ContainsFunc(found, func(f doctor.Finding) bool { return strings.Contains(f.Text, c.says) }) {
			t.Errorf("%s: got %+v, want a fault of the list order, with the text %q", name, found, c.says)
		}
		clean(t, c.Store)
	}
}
