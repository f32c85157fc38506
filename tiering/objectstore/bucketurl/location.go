package bucketurl

import (
	"path/filepath"
	"strings"
)

// SameLocation reports whether two URLs differ at most in the options that Contains ignores.
func SameLocation(a, b string) bool {
	x, errX := Parse(a)
	y, errY := Parse(b)
	if errX == nil && errY == nil && x.Contains(y) && y.Contains(x) {
		return true
	}
	// Identical URLs name the same location, even if they cannot be parsed.
	return a == b && a != ""
}

// Contains reports whether other is t or is located within it. Options such as region,
// storage class and encryption are ignored.
func (t Target) Contains(other Target) bool {
	switch {
	case t.Dir != nil && other.Dir != nil:
		return containsPath(filepath.Clean(t.Dir.Path), filepath.Clean(other.Dir.Path), string(filepath.Separator))
	case t.S3 != nil && other.S3 != nil:
		return t.S3.Bucket == other.S3.Bucket && sameEndpoint(t.S3.Endpoint, other.S3.Endpoint) &&
			containsPath(t.Prefix, other.Prefix, "/")
	case t.GCS != nil && other.GCS != nil:
		return t.GCS.Bucket == other.GCS.Bucket && sameEndpoint(t.GCS.Endpoint, other.GCS.Endpoint) &&
			containsPath(t.Prefix, other.Prefix, "/")
	case t.Azure != nil && other.Azure != nil:
		return t.Azure.Account == other.Azure.Account && t.Azure.Container == other.Azure.Container &&
			sameEndpoint(t.Azure.Endpoint, other.Azure.Endpoint) && containsPath(t.Prefix, other.Prefix, "/")
	case t.Minio != nil && other.Minio != nil:
		return t.Minio.Bucket == other.Minio.Bucket && t.Minio.Endpoint == other.Minio.Endpoint &&
			t.Minio.Plain == other.Minio.Plain && containsPath(t.Prefix, other.Prefix, "/")
	}
	return false
}

func sameEndpoint(a, b string) bool { return strings.TrimSuffix(a, "/") == strings.TrimSuffix(b, "/") }

func containsPath(path, other, separator string) bool {
	return path == "" || path == other || strings.HasPrefix(other, strings.TrimSuffix(path, separator)+separator)
}
