package cloudconfig

import (
	"errors"
	"fmt"
	"net/url"
	"strings"

	"github.com/malachilog/malachi/tiering/objectstore"
)

// Checksums selects how the store verifies uploads.
type Checksums string

// Checksum modes.
const (
	// CRC32C in a header of each put and part, kept by the store. The default.
	CRC32C Checksums = "crc32c"
	// MD5 in Content-MD5, for stores that know nothing newer. Costs a pass over the bytes. Deletes
	// go one by one.
	MD5 Checksums = "md5"
	// NoChecksums sends none: everything is read back. Deletes go one by one.
	NoChecksums Checksums = "none"
)

// S3 configures a bucket of Amazon S3, or of a compatible store.
type S3 struct {
	Bucket string
	// Region; "" is that of the environment, or us-east-1 if there is an Endpoint.
	Region string
	// Endpoint is the URL of a store that is not Amazon's; "" is Amazon's for the region.
	Endpoint string
	// PathStyle puts the bucket into the path instead of the host's name.
	PathStyle bool
	// Checksums; "" is CRC32C.
	Checksums Checksums
	// SSE is "AES256", "aws:kms" or "aws:kms:dsse"; "" leaves it to the bucket. KMSKey is the key's
	// id for the latter two, "" the default one.
	SSE, KMSKey string
	// StorageClass is the default for puts; "" uses the store's default.
	StorageClass string
}

func isValidEndpoint(endpoint string) bool {
	u, err := url.Parse(endpoint)
	if err != nil {
		return false
	}
	isHTTP := u.Scheme == "http" || u.Scheme == "https"
	return isHTTP && u.Host != "" && u.User == nil
}

// Validate reports all invalid settings as ErrInvalid.
func (c S3) Validate() error {
	var errs []error
	if c.Bucket == "" || strings.ContainsAny(c.Bucket, "/ ?#") {
		errs = append(errs, fmt.Errorf("bucket %q: want a bucket's name", c.Bucket))
	}
	if c.Endpoint != "" && !isValidEndpoint(c.Endpoint) {
		errs = append(errs, fmt.Errorf("endpoint: want http://host:port or https://host:port, without credentials"))
	}
	switch c.Checksums {
	case "", CRC32C, MD5, NoChecksums:
	default:
		errs = append(errs, fmt.Errorf("checksums %q: want %s, %s or %s", c.Checksums, CRC32C, MD5, NoChecksums))
	}
	switch c.SSE {
	case "", "AES256":
		if c.KMSKey != "" {
			errs = append(errs, errors.New("a KMS key needs sse aws:kms or aws:kms:dsse"))
		}
	case "aws:kms", "aws:kms:dsse":
	default:
		errs = append(errs, fmt.Errorf("sse %q: want AES256, aws:kms or aws:kms:dsse", c.SSE))
	}
	if len(errs) > 0 {
		return fmt.Errorf("%w: %w", objectstore.ErrInvalid, errors.Join(errs...))
	}
	return nil
}

// MinIO configures a bucket of MinIO.
type MinIO struct {
	// Endpoint is host:port. Bucket is addressed in the path.
	Endpoint, Bucket string
	// Plain speaks HTTP instead of HTTPS.
	Plain bool
	// Region defaults to us-east-1, which single-region servers accept.
	Region string
	// StorageClass is the default for puts; "" uses the store's default.
	StorageClass string
}
