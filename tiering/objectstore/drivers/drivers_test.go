package drivers_test

import (
	"errors"
	"io"
	"net/url"
	"path/filepath"
	"strings"
	"testing"

	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/drivers"
	"github.com/malachilog/malachi/tiering/objectstore/objecttest"
)

func TestOpen(t *testing.T) {
	t.Run("dir", func(t *testing.T) { roundTrip(t, "dir:"+filepath.Join(t.TempDir(), "not", "there", "yet")) })
	g := objecttest.StartGateway(t)
	t.Setenv("AWS_ACCESS_KEY_ID", g.Access)
	t.Setenv("AWS_SECRET_ACCESS_KEY", g.Secret)
	t.Setenv("AWS_CONFIG_FILE", filepath.Join(t.TempDir(), "none"))
	t.Setenv("AWS_SHARED_CREDENTIALS_FILE", filepath.Join(t.TempDir(), "none"))
	t.Run("s3", func(t *testing.T) {
		roundTrip(t, "s3://"+g.Bucket(t)+"/some/prefix?path_style=true&endpoint="+url.QueryEscape(g.URL))
	})
	t.Run("minio", func(t *testing.T) {
		roundTrip(t, "minio://"+strings.TrimPrefix(g.URL, "http://")+"/"+g.Bucket(t)+"/some/prefix?tls=false")
	})
	t.Run("no credentials", func(t *testing.T) {
		t.Setenv("AWS_ACCESS_KEY_ID", "")
		t.Setenv("AWS_SECRET_ACCESS_KEY", "")
		if _, err := drivers.NewOpener().Open(t.Context(), "minio://host/bkt"); !errors.Is(err, objectstore.ErrDenied) {
			t.Errorf("minio without credentials: %v", err)
		}
	})
	if _, err := drivers.NewOpener().Open(t.Context(), "s3://bkt?what=1"); !errors.Is(err, objectstore.ErrInvalid) {
		t.Errorf("wrong url: %v", err)
	}
}

func roundTrip(t *testing.T, raw string) {
	for _, opts := range []objectstore.PutOptions{{IfAbsent: true}, {}} { // opened twice, as by a restart
		b, err := drivers.NewOpener().Open(t.Context(), raw)
		if err != nil {
			t.Fatal(err)
		}
		if _, err := b.Put(t.Context(), "a/key", objectstore.ContentOf([]byte("value")), opts); err != nil {
			t.Fatal(err)
		}
		rc, info, err := b.Get(t.Context(), "a/key", objectstore.Whole)
		if err != nil {
			t.Fatal(err)
		}
		got, err := io.ReadAll(rc)
		if err = errors.Join(err, rc.Close()); err != nil || string(got) != "value" || info.Key != "a/key" {
			t.Errorf("%q of %+v: %v", got, info, err)
		}
		if s := b.Retry.Stats(); s.Requests < 2 || s.Running != 0 {
			t.Errorf("stats: %+v", s)
		}
		if err := b.Close(); err != nil {
			t.Error(err)
		}
	}
}

// A replacement directory is not mistaken for the bucket. Writes resume when the original is back.
