package s3store_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	awshttp "github.com/aws/aws-sdk-go-v2/aws/transport/http"
	"github.com/aws/smithy-go"
	smithyhttp "github.com/aws/smithy-go/transport/http"

	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/cloudconfig"
	"github.com/malachilog/malachi/tiering/objectstore/objecttest"
	"github.com/malachilog/malachi/tiering/objectstore/retry"
	"github.com/malachilog/malachi/tiering/objectstore/s3store"
)

func TestBounded(t *testing.T) {
	g := objecttest.StartGateway(t)
	objecttest.Bounded(t, open(t, g, s3store.Config{Bucket: g.Bucket(t)}))
}

// Detection uses MD5 or a read-back.
func TestCorruptionIsDetectedWithoutCRC32C(t *testing.T) {
	g := objecttest.StartGateway(t)
	for _, sums := range []cloudconfig.Checksums{cloudconfig.MD5, cloudconfig.NoChecksums} {
		p := objecttest.StartProxy(t, g.URL)
		b := open(t, g, s3store.Config{Bucket: g.Bucket(t), Endpoint: p.URL, Checksums: sums})
		c := objectstore.ContentOf(objecttest.Bytes(10_000))
		var shown atomic.Value
		p.Add(objecttest.Fault{Match: objecttest.Method(http.MethodPut, ""), Request: func(r *http.Request) {
			shown.Store(r.Header.Clone())
			if sums == cloudconfig.NoChecksums {
				// The signature covers the payload, so corrupt it in a way that goes unnoticed in
				// transit.
				return
			}
			objecttest.FlipRequest(r)
		}})
		if sums == cloudconfig.NoChecksums {
			p.Add(objecttest.Fault{
				Match: objecttest.Method(http.MethodGet, ""), Reply: objecttest.Whole(objecttest.Flip),
			})
		}
		_, err := b.Put(t.Context(), "o", c, objectstore.PutOptions{})
		if !errors.Is(err, objectstore.ErrCorrupt) {
			t.Errorf("%s: got %v, want ErrCorrupt", sums, err)
		}
		if n := p.Heal(); n == 0 {
			t.Errorf("%s: the fault met nothing", sums)
		}
		h, _ := shown.Load().(http.Header)
		if h.Get("X-Amz-Checksum-Crc32c") != "" || h.Get("X-Amz-Trailer") != "" ||
			(h.Get("Content-Md5") != "") != (sums == cloudconfig.MD5) {
			t.Errorf("%s: sent %v", sums, h)
		}
	}
}

// TestHeaders: each setting reaches the store.
func TestHeaders(t *testing.T) {
	g := objecttest.StartGateway(t)
	p := objecttest.StartProxy(t, g.URL)
	var put, start atomic.Value
	p.Add(objecttest.Fault{
		Match: objecttest.Method(http.MethodPut, ""), Answer: func(w http.ResponseWriter, r *http.Request) {
			_, _ = io.Copy(io.Discard, r.Body)
			put.Store(r.Header.Clone())
			w.Header().Set("X-Amz-Checksum-Crc32c", r.Header.Get("X-Amz-Checksum-Crc32c"))
		},
	})
	p.Add(objecttest.Fault{
		Match: objecttest.Method(http.MethodPost, "uploads"), Answer: func(w http.ResponseWriter, r *http.Request) {
			start.Store(r.Header.Clone())
			fmt.Fprint(w, `<InitiateMultipartUploadResult><UploadId>id</UploadId></InitiateMultipartUploadResult>`)
		},
	})
	b := open(t, g, s3store.Config{
		Bucket: "b", Endpoint: p.URL, SSE: "aws:kms", KMSKey: "key", StorageClass: "STANDARD_IA",
	})
	c := objectstore.ContentOf([]byte("x"))
	if _, err := b.Put(t.Context(), "o", c, objectstore.PutOptions{IfAbsent: true}); err != nil {
		t.Fatal(err)
	}
	if _, err := b.StartUpload(t.Context(), "o", objectstore.PutOptions{StorageClass: "GLACIER_IR"}); err != nil {
		t.Fatal(err)
	}
	for what, want := range map[string][2]string{
		"X-Amz-Server-Side-Encryption":                {"aws:kms", "aws:kms"},
		"X-Amz-Server-Side-Encryption-Aws-Kms-Key-Id": {"key", "key"},
		"X-Amz-Storage-Class":                         {"STANDARD_IA", "GLACIER_IR"},
		"X-Amz-Checksum-Crc32c":                       {objectstore.FullSum(c.CRC32C).String(), ""},
		"X-Amz-Checksum-Algorithm":                    {"", "CRC32C"},
		"If-None-Match":                               {"*", ""},
	} {
		h1, _ := put.Load().(http.Header)
		h2, _ := start.Load().(http.Header)
		if got := [2]string{h1.Get(what), h2.Get(what)}; got != want {
			t.Errorf("%s: put and start send %q, want %q", what, got, want)
		}
	}
	h, _ := put.Load().(http.Header)
	if got := h.Get("X-Amz-Content-Sha256"); got != "UNSIGNED-PAYLOAD" {
		t.Errorf("the payload is hashed a second time: %s", got)
	}
	if !strings.Contains(h.Get("Authorization"), "x-amz-checksum-crc32c") {
		t.Errorf("the checksum is not signed: %s", h.Get("Authorization"))
	}
}

func TestExpiredCredentialsAreRefreshed(t *testing.T) {
	g := objecttest.StartGateway(t)
	p := objecttest.StartProxy(t, g.URL)
	var asked atomic.Int64
	creds := aws.NewCredentialsCache(aws.CredentialsProviderFunc(func(context.Context) (aws.Credentials, error) {
		asked.Add(1)
		return aws.Credentials{
			AccessKeyID: g.Access, SecretAccessKey: g.Secret, CanExpire: true, Expires: time.Now().Add(time.Hour),
		}, nil
	}))
	b := retry.Wrap(openWith(t, s3store.Config{Bucket: g.Bucket(t), Endpoint: p.URL}, g, creds), retry.Config{
		FirstPause: time.Millisecond,
	})
	p.Add(objecttest.Fault{Answer: objecttest.S3Error(400, "ExpiredToken"), Times: 1})
	if _, err := b.Put(t.Context(), "o", objectstore.ContentOf(nil), objectstore.PutOptions{}); err != nil {
		t.Error(err)
	}
	if n := asked.Load(); n != 2 || p.Heal() != 1 {
		t.Errorf("credentials were asked for %d times", n)
	}
	// permanent; a HEAD response has no error body.
	p.Add(objecttest.Fault{Answer: objecttest.S3Error(400, "ExpiredToken")})
	_, err := b.Head(t.Context(), "o")
	if !errors.Is(err, objectstore.ErrDenied) || errors.Is(err, objectstore.ErrNotFound) ||
		!strings.Contains(err.Error(), "ExpiredToken") {
		t.Errorf("head: %v", err)
	}
}

func TestConfig(t *testing.T) {
	err := s3store.Config{Bucket: "a/b", Endpoint: "localhost:9000", Checksums: "sha", SSE: "x"}.Validate()
	if !errors.Is(err, objectstore.ErrInvalid) {
		t.Fatal(err)
	}
	for _, part := range []string{"bucket", "endpoint", "checksums", "sse"} {
		if !strings.Contains(err.Error(), part) {
			t.Errorf("%v does not name %s", err, part)
		}
	}
	t.Setenv("AWS_REGION", "")
	t.Setenv("AWS_DEFAULT_REGION", "")
	t.Setenv("AWS_CONFIG_FILE", t.TempDir()+"/none")
	if _, err := s3store.Open(t.Context(), s3store.Config{Bucket: "b"}, s3store.Deps{}); !errors.Is(err,
		objectstore.ErrInvalid) || !strings.Contains(err.Error(), "AWS_REGION") {
		t.Errorf("no region: %v", err)
	}
}

// No request is sent, so no credentials are needed.
func TestArchiveClassesAreRejected(t *testing.T) {
	none := aws.CredentialsProviderFunc(func(context.Context) (aws.Credentials, error) {
		return aws.Credentials{}, errors.New("none")
	})
	for class, want := range map[string]error{
		"GLACIER": objectstore.ErrInvalid, "DEEP_ARCHIVE": objectstore.ErrInvalid,
		"GLACIER_IR": objectstore.ErrUnavailable, "": objectstore.ErrUnavailable,
	} {
		b, err := s3store.Open(t.Context(), s3store.Config{Bucket: "b", Region: "us-east-1", StorageClass: class},
			s3store.Deps{Credentials: none})
		if err != nil {
			t.Fatal(err)
		}
		_, put := b.Put(t.Context(), "o", objectstore.ContentOf(nil), objectstore.PutOptions{})
		_, start := b.StartUpload(t.Context(), "o", objectstore.PutOptions{})
		if !errors.Is(put, want) || !errors.Is(start, want) {
			t.Errorf("%q: put says %v, an upload %v; want %v", class, put, start, want)
		}
	}
}

// A credential provider's error is not treated as a store response, and is retryable.
func TestCredentialServiceFails(t *testing.T) {
	refused := &smithy.OperationError{
		ServiceID: "STS", OperationName: "AssumeRole",
		Err: &awshttp.ResponseError{ResponseError: &smithyhttp.ResponseError{
			Response: &smithyhttp.Response{Response: &http.Response{StatusCode: http.StatusNotFound}},
			Err:      &smithy.GenericAPIError{Code: "NoSuchKey", Message: "no"}}},
	}
	creds := aws.CredentialsProviderFunc(func(context.Context) (aws.Credentials, error) {
		return aws.Credentials{}, refused
	})
	b, err := s3store.Open(t.Context(),
		s3store.Config{Bucket: "b", Region: "us-east-1", Endpoint: objecttest.Refused(t)},
		s3store.Deps{Credentials: creds})
	if err != nil {
		t.Fatal(err)
	}
	_, _, get := b.Get(t.Context(), "o", objectstore.Whole)
	_, head := b.Head(t.Context(), "o")
	_, put := b.Put(t.Context(), "o", objectstore.ContentOf(nil), objectstore.PutOptions{})
	for what, err := range map[string]error{
		"get": get, "head": head, "put": put, "delete": b.Delete(t.Context(), []string{"o"})[0],
	} {
		if !errors.Is(err, objectstore.ErrUnavailable) || errors.Is(err, objectstore.ErrNotFound) {
			t.Errorf("%s: got %v, want ErrUnavailable and not ErrNotFound", what, err)
		}
	}
}

func TestCredentialsFileIsReadAgainAfterAFailure(t *testing.T) {
	for _, first := range []string{"", "revoked"} {
		g, file := objecttest.StartGateway(t), filepath.Join(t.TempDir(), "credentials")
		cfg := s3store.Config{Bucket: g.Bucket(t), Endpoint: g.URL, PathStyle: true}
		for _, name := range []string{"AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_PROFILE"} {
			t.Setenv(name, "")
		}
		t.Setenv("AWS_CONFIG_FILE", file+".none")
		t.Setenv("AWS_SHARED_CREDENTIALS_FILE", file)
		write := func(access string) {
			text := "[default]\naws_access_key_id=" + access + "\naws_secret_access_key=" + g.Secret
			if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
				t.Fatal(err)
			}
		}
		if first != "" {
			write(first)
		}
		s, err := s3store.Open(t.Context(), cfg, s3store.Deps{})
		if err != nil {
			t.Fatal(err)
		}
		if _, err := s.List(t.Context(), "", "", 0); err == nil {
			t.Errorf("the key %q is accepted", first)
		}
		write(g.Access)
		if _, err := s.List(t.Context(), "", "", 0); err != nil {
			t.Errorf("after the key %q: %v", first, err)
		}
	}
}
