package bucketurl_test

import (
	"errors"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"

	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/bucketurl"
	"github.com/malachilog/malachi/tiering/objectstore/cloudconfig"
	"github.com/malachilog/malachi/tiering/objectstore/dirstore"
)

func TestParse(t *testing.T) {
	for raw, want := range map[string]bucketurl.Target{
		"dir:/var/lib/bucket": {Dir: &bucketurl.Dir{Path: "/var/lib/bucket"}},
		"dir:bucket?read_only=true": {
			Dir: &bucketurl.Dir{Path: "bucket", Config: dirstore.Config{ReadOnly: true}},
		},
		"dir:///var/lib/bucket": {Dir: &bucketurl.Dir{Path: "/var/lib/bucket"}},
		"s3://bkt?region=eu-central-1": {
			S3: &cloudconfig.S3{Bucket: "bkt", Region: "eu-central-1"},
		},
		"s3://my.logs?endpoint=https://my.example.net/storage/v1/s3": {
			S3: &cloudconfig.S3{Bucket: "my.logs", Endpoint: "https://my.example.net/storage/v1/s3"},
		},
		"s3://bkt/": {S3: &cloudconfig.S3{Bucket: "bkt"}},
		"s3://bkt/a/c/?sse=aws:kms&kms_key=arn:aws:kms:x:1:key/2&storage_class=STANDARD_IA&checksums=md5": {
			Prefix: "a/c", S3: &cloudconfig.S3{
				Bucket: "bkt", SSE: "aws:kms", KMSKey: "arn:aws:kms:x:1:key/2", StorageClass: "STANDARD_IA",
				Checksums: cloudconfig.MD5},
		},
		"s3://bkt?endpoint=http://127.0.0.1:9000&path_style=true": {
			S3: &cloudconfig.S3{Bucket: "bkt", Endpoint: "http://127.0.0.1:9000", PathStyle: true},
		},
		"minio://host:9000/bkt/p?tls=false&region=r": {
			Prefix: "p", Minio: &cloudconfig.MinIO{Endpoint: "host:9000", Bucket: "bkt", Plain: true, Region: "r"},
		},
		"minio://host/bkt": {Minio: &cloudconfig.MinIO{Endpoint: "host", Bucket: "bkt"}},
		"minio://host/bkt?tls=true&storage_class=C": {
			Minio: &cloudconfig.MinIO{Endpoint: "host", Bucket: "bkt", StorageClass: "C"},
		},
	} {
		got, err := bucketurl.Parse(raw)
		if err != nil {
			t.Errorf("%s: got %v, want no error", raw, err)
			continue
		}
		if d := cmp.Diff(want, got, cmpopts.IgnoreUnexported(bucketurl.Target{})); d != "" {
			t.Errorf("%s: got %s, want no difference", raw, d)
		}
		if got.String() != raw {
			t.Errorf("%s is shown as %s", raw, got)
		}
	}
}

func TestReadOnly(t *testing.T) {
	for in, want := range map[string]string{
		"dir:/a": "dir:/a?read_only=true", "dir:/a?read_only=true": "dir:/a?read_only=true",
		"dir:/a?read_only=false": "dir:/a?read_only=true", "s3://bkt/p?region=x": "s3://bkt/p?region=x",
	} {
		got, err := bucketurl.ReadOnly(in)
		if got != want || err != nil {
			t.Errorf("%s: got %q, %v; want %v", in, got, err, want)
		}
	}
}

func TestAbsoluteResolvesRelativePaths(t *testing.T) {
	t.Chdir(t.TempDir())
	wd, err := os.Getwd()
	if err != nil {
		t.Fatal(err)
	}
	for in, want := range map[string]string{
		"dir:a": "dir:" + wd + "/a", "dir:./a/../b/?read_only=true": "dir:" + wd + "/b?read_only=true",
		"dir:/a?read_only=true": "dir:/a?read_only=true", "dir:a b%": "dir:" + wd + "/a%20b%25",
		"s3://bkt/p?region=x": "s3://bkt/p?region=x", "dir:": "dir:", "dir:a?what=1": "dir:a?what=1", "a": "a",
	} {
		if got := bucketurl.Absolute(in); got != want {
			t.Errorf("%s: %s, want %s", in, got, want)
		}
	}
}

func TestParseRejectsInvalidURLs(t *testing.T) {
	for raw, want := range map[string][]string{
		"":                      {"scheme", "dir:/path"},
		"/var/lib/bucket":       {"scheme", "dir:/path"},
		"ftp://b":               {"ftp", "s3://bucket"},
		"dir:":                  {"needs a path"},
		"dir://host/path":       {"without a host"},
		"dir:/p?region=x":       {`unknown option "region"`, "known are read_only"},
		"s3://ab?region=x":      {"3 characters"},
		"minio://h:9000/b/long": {"3 characters"},
		"s3://":                 {"bucket"},
		"s3://bkt?regoin=x": {
			`unknown option "regoin"`, "checksums, endpoint, kms_key, path_style, region, sse, storage_class",
		},
		"s3://bkt?path_style=maybe&what=1&sse=ROT": {
			"path_style=maybe", `unknown option "what"`, `sse "ROT"`,
		},
		"s3://bkt?region=a&region=b":               {"2 times"},
		"s3://bkt?region=":                         {"no value"},
		"s3://bkt?endpoint=host:9000":              {"http://host:port"},
		"s3://bkt?endpoint=http://me:pw@host":      {"without credentials"},
		"s3://bkt?checksums=sha":                   {"crc32c, md5 or none"},
		"s3://bkt?kms_key=x":                       {"needs sse"},
		"s3://bkt/a//c":                            {"empty element"},
		"s3://bkt/.hidden":                         {"dot"},
		"s3://bkt/p#x":                             {"#"},
		"minio://host:9000":                        {"minio://host:9000/bucket"},
		"minio:///b":                               {"minio://host:9000/bucket"},
		"minio://host/bkt?tls=no":                  {"tls=no"},
		"s3://key:secret@bkt/p":                    {"credentials in the URL", "AWS_ACCESS_KEY_ID"},
		"minio://key:s%zz@host/b":                  {"can't be read"},
		"s3://key:se/secret@bkt/p":                 {"can't be read"},
		"s3://key:12/secret@bkt/p":                 {"credentials in the URL"},
		"s3://bkt?secret_key=my%2fsecret":          {`unknown option "secret_key"`},
		"s3://bkt?key=secret%zz":                   {"options"},
		"s3://bkt?endpoint=http://me:secret@host":  {"without credentials"},
		"s3://bkt?region=x;endpoint=http://h:9000": {"write & between options"},
		"s3://bkt?region=x&amp;path_style=true":    {"write & between options"},
		"s3://minio:9000/logs/p": {
			"minio:9000 is a server", "want s3://logs?endpoint=https://minio:9000",
		},
		"s3://10.0.0.1/logs": {"10.0.0.1 is a server", "s3://logs?endpoint="},
		"http://minio:9000/logs": {
			"address of a server", "want s3://logs?endpoint=http://minio:9000",
		},
		"https://s3.eu-central-1.amazonaws.com/b":              {"want s3://BUCKET/PREFIX?region=REGION"},
		"s3://bkt.s3.amazonaws.com":                            {"want s3://BUCKET/PREFIX?region=REGION"},
		"s3://logs?endpoint=http://minio:9000/logs":            {"endpoint: remove the bucket name logs"},
		"s3://logs?endpoint=https://logs.s3.x-1.amazonaws.com": {"endpoint: remove the bucket name logs"},

		"gs://":                                     {"gs://BUCKET/PREFIX"},
		"gs://storage.googleapis.com/bkt":           {"not a server"},
		"https://storage.googleapis.com/bkt":        {"want gs://BUCKET/PREFIX"},
		"gs://key:secret@bkt":                       {"GOOGLE_APPLICATION_CREDENTIALS"},
		"gs://key:12/secret@bkt":                    {"credentials in the URL"},
		"gs://bkt?access_token=secret":              {"anonymous, endpoint, storage_class"},
		"gs://bkt?endpoint=http://localhost?secret": {"without a path or credentials"},
		"gs://bkt?endpoint=https://example.com":     {"anonymous=true"},
		"gs://bkt?endpoint=http://x.googleapis.com": {"anonymous=true"},
		"gs://bkt?storage_class=ARCHIVE":            {"not supported", "COLDLINE"},
	} {
		_, err := bucketurl.Parse(raw)
		if !errors.Is(err, objectstore.ErrInvalid) {
			t.Errorf("%q: got %v, want it refused", raw, err)
			continue
		}
		for _, part := range want {
			if !strings.Contains(err.Error(), part) {
				t.Errorf("%q: %v does not say %q", raw, err, part)
			}
		}
		if strings.Contains(strings.ReplaceAll(err.Error(), "secret_key", ""), "secret") ||
			strings.Contains(err.Error(), "s%zz@") {
			t.Errorf("the error shows a secret: %v", err)
		}
	}
}

func FuzzParse(f *testing.F) {
	f.Add("s3://bkt/p?region=x&endpoint=http://h")
	f.Add("dir:/a?read_only=1")
	f.Add("minio://u:p@h/b")
	f.Fuzz(func(t *testing.T, raw string) {
		target, err := bucketurl.Parse(raw)
		if err != nil {
			if !errors.Is(err, objectstore.ErrInvalid) {
				t.Errorf("%q: got %v, want ErrInvalid", raw, err)
			}
			return
		}
		if u, err := url.Parse(raw); err != nil || u.User != nil {
			t.Errorf("%q was taken", raw)
		}
		if target.Prefix != "" && objectstore.CheckKey("", target.Prefix) != nil {
			t.Errorf("%q has prefix %q", raw, target.Prefix)
		}
	})
}

// TestOpen goes through the URL alone, with credentials from the environment as users have it.
func TestCloudURLNeedsItsDriver(t *testing.T) {
	if _, err := bucketurl.Open(t.Context(), "s3://bkt"); !errors.Is(err, objectstore.ErrInvalid) {
		t.Errorf("got %v, want %v", err, objectstore.ErrInvalid)
	}
}

func TestMovedDirectoryIsNotWritten(t *testing.T) {
	at := filepath.Join(t.TempDir(), "bucket")
	b, err := bucketurl.Open(t.Context(), "dir:"+at)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = b.Close() }()
	put := func(key string) error {
		_, err := b.Put(t.Context(), key, objectstore.ContentOf([]byte("value")), objectstore.PutOptions{})
		return err
	}
	if err := put("first"); err != nil || b.Moved() {
		t.Fatal(err)
	}
	if err := os.Rename(at, at+"-away"); err != nil {
		t.Fatal(err)
	}
	for _, what := range []string{"nothing", "another folder"} {
		if err := put("second"); !errors.Is(err, objectstore.ErrNoBucket) || !b.Moved() {
			t.Errorf("%s is in its place: %v", what, err)
		}
		if _, err := b.Head(t.Context(), "second"); !errors.Is(err, objectstore.ErrNoBucket) {
			t.Errorf("%s is in its place: %v", what, err)
		}
		if what == "nothing" {
			err = os.Mkdir(at, 0o750)
		} else {
			err = errors.Join(os.Remove(at), os.Rename(at+"-away", at))
		}
		if err != nil {
			t.Fatal(err)
		}
	}
	if err := put("third"); err != nil || b.Moved() {
		t.Error(err)
	}
	if _, err := b.Head(t.Context(), "second"); !errors.Is(err, objectstore.ErrNotFound) {
		t.Errorf("it was written to while it was away: %v", err)
	}
}

func TestDirectoryBucketsAreUnsupportedButValid(t *testing.T) {
	for _, raw := range []string{"s3://logs--usw2-az1--x-s3", "s3://point--usw2-az1--xa-s3"} {
		if _, err := bucketurl.Parse(raw); err != nil {
			t.Error(err)
		}
		if bucketurl.CheckSupported(raw) == nil {
			t.Errorf("%s is supported", raw)
		}
	}
}
