package miniostore_test

import (
	"strings"
	"testing"

	"github.com/minio/minio-go/v7/pkg/credentials"

	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/miniostore"
	"github.com/malachilog/malachi/tiering/objectstore/objecttest"
)

func open(t testing.TB, g *objecttest.Gateway, url, bucket string) *miniostore.Store {
	t.Helper()
	s, err := miniostore.Open(miniostore.Config{
		Endpoint: strings.TrimPrefix(url, "http://"), Bucket: bucket, Plain: true, Region: g.Region,
	},
		miniostore.Deps{Credentials: credentials.NewStaticV4(g.Access, g.Secret, "")})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = s.Close() })
	return s
}

func TestSuite(t *testing.T) {
	g := objecttest.StartGateway(t)
	objecttest.Run(t, objecttest.Driver{Open: func(t *testing.T) (there, missing objectstore.Bucket) {
		return open(t, g, g.URL, g.Bucket(t)), open(t, g, g.URL, "not-there")
	}})
}

func TestMinIO(t *testing.T) {
	g := objecttest.StartMinIO(t)
	objecttest.Run(t, objecttest.Driver{
		NoUploadLists: true, Open: func(t *testing.T) (there, missing objectstore.Bucket) {
			return open(t, g, g.URL, g.Bucket(t)), open(t, g, g.URL, "not-there")
		},
	})
}

func TestWire(t *testing.T) {
	objecttest.RunWire(t, objecttest.Wire{
		Open: func(t *testing.T, g *objecttest.Gateway, url, bucket string, wrong bool) objectstore.Bucket {
			if wrong {
				g = &objecttest.Gateway{Access: g.Access, Secret: "another", Region: g.Region}
			}
			return open(t, g, url, bucket)
		},
	})
}

func TestBounded(t *testing.T) {
	g := objecttest.StartGateway(t)
	objecttest.Bounded(t, open(t, g, g.URL, g.Bucket(t)))
}
