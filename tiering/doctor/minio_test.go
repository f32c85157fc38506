package doctor_test

import (
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/credentials"
	"github.com/minio/minio-go/v7/pkg/lifecycle"

	"github.com/malachilog/malachi/tiering/objectstore/objecttest"
)

// Both drivers reach the same verdicts on MinIO, also behind a proxy that mimics other stores.
func TestVerdictsOnMinIO(t *testing.T) {
	if testing.Short() {
		t.Skip("needs MinIO")
	}
	t.Setenv("MINIO_KMS_SECRET_KEY", "test:"+strings.Repeat("A", 43)+"=")
	g := objecttest.StartMinIO(t)
	g.Environment(t)
	plain, expiring, versioned := makeBuckets(t, g)
	refuse := func(query string, status int, code string) objecttest.Fault {
		return objecttest.Fault{
			Match:  func(r *http.Request) bool { return r.Method == http.MethodGet && r.URL.Query().Has(query) },
			Answer: objecttest.S3Error(status, code),
		}
	}
	const unlisted = "upload list: warning" // MinIO lists uploads only by their exact key
	for name, c := range map[string]struct {
		bucket, s3Only string
		fault          objecttest.Fault
		want           []string
	}{
		"plain":     {bucket: plain, want: []string{unlisted}},
		"expiring":  {bucket: expiring, want: []string{unlisted, "lifecycle: fault"}},
		"versioned": {bucket: versioned, want: []string{unlisted, "versioning: warning"}},
		"no versioning API": {
			bucket: expiring, fault: refuse("versioning", 501, "NotImplemented"),
			want: []string{unlisted, "lifecycle: fault", "versioning: warning"},
		},
		"no lifecycle API": {
			bucket: expiring, fault: refuse("lifecycle", 501, "NotImplemented"),
			want: []string{unlisted, "lifecycle: warning"},
		},
		"upload list denied": {
			bucket: plain, fault: refuse("uploads", 403, "AccessDenied"), want: []string{"upload list: fault"},
		},
		"checksums ignored": {
			bucket: plain, want: []string{unlisted, "checksum: fault"},
			fault: objecttest.Fault{
				Match: objecttest.Method(http.MethodPut, "damaged"), Answer: func(http.ResponseWriter, *http.Request) {},
			},
		},
		"Accept-Encoding rewritten": {
			bucket: plain, want: []string{unlisted},
			fault: objecttest.Fault{Request: func(r *http.Request) { r.Header.Set("Accept-Encoding", "identity,br") }},
		},
		"encryption required": {
			bucket: plain, s3Only: "&sse=AES256", want: []string{unlisted},
			fault: objecttest.Fault{Answer: objecttest.S3Error(403, "AccessDenied"), Match: func(r *http.Request) bool {
				return r.Method == http.MethodPut && !r.URL.Query().Has("uploadId") &&
					r.Header.Get("X-Amz-Server-Side-Encryption") == ""
			}},
		},
	} {
		t.Run(name, func(t *testing.T) {
			p := objecttest.StartProxy(t, g.URL)
			p.Add(c.fault)
			urls := []string{"s3://" + c.bucket + "/logs?path_style=true&endpoint=" + p.URL + c.s3Only}
			if c.s3Only == "" {
				urls = append(urls, "minio://"+strings.TrimPrefix(p.URL, "http://")+"/"+c.bucket+"/logs?tls=false")
			}
			for _, url := range urls {
				if found := examine(t, url); !slices.Equal(not(found), c.want) {
					t.Errorf("%s: got %v, want %v: %+v", url, not(found), c.want, found)
				}
			}
		})
	}
}

func makeBuckets(t *testing.T, g *objecttest.Gateway) (plain, expiring, versioned string) {
	plain, expiring, versioned = "plain", "expiring", "versioned"
	admin, err := minio.New(strings.TrimPrefix(g.URL, "http://"), &minio.Options{
		Creds: credentials.NewStaticV4(g.Access, g.Secret, ""), Region: g.Region,
	})
	if err != nil {
		t.Fatal(err)
	}
	for _, err := range []error{
		admin.MakeBucket(t.Context(), plain, minio.MakeBucketOptions{}),
		admin.MakeBucket(t.Context(), expiring, minio.MakeBucketOptions{}),
		admin.MakeBucket(t.Context(), versioned, minio.MakeBucketOptions{}),
		admin.EnableVersioning(t.Context(), versioned),
		admin.SetBucketLifecycle(t.Context(), expiring, &lifecycle.Configuration{Rules: []lifecycle.Rule{
			{ID: "one-day", Status: "Enabled", Expiration: lifecycle.Expiration{Days: 1}},
		}}),
	} {
		if err != nil {
			t.Fatal(err)
		}
	}
	return plain, expiring, versioned
}
