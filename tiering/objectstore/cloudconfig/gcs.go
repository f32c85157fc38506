package cloudconfig

import (
	"cmp"
	"errors"
	"fmt"
	"net"
	"net/url"
	"regexp"
	"strings"

	"github.com/malachilog/malachi/tiering/objectstore"
)

// GCS configures a bucket of Google Cloud Storage.
type GCS struct {
	Bucket string
	// Endpoint is the scheme and host of the store; "" is https://storage.googleapis.com.
	Endpoint string
	// Anonymous sends no credentials.
	Anonymous bool
	// StorageClass is the default for puts; "" uses the bucket's default.
	StorageClass string
}

var gcsBucketName = regexp.MustCompile(`^[a-z0-9][a-z0-9._-]+[a-z0-9]$`)

// Validate reports all invalid settings as ErrInvalid.
func (c GCS) Validate() error {
	var name error
	if !gcsBucketName.MatchString(c.Bucket) || strings.HasSuffix(c.Bucket, ".googleapis.com") {
		name = errors.New("want gs://BUCKET/PREFIX, where BUCKET is a bucket's name, not a server: " +
			"at least 3 lowercase letters, digits or -_. characters")
	}
	if err := errors.Join(name, c.checkEndpoint(), CheckGCSClass(c.StorageClass)); err != nil {
		return fmt.Errorf("%w: %w", objectstore.ErrInvalid, err)
	}
	return nil
}

// BaseURL returns the endpoint or its default, without a trailing slash.
func (c GCS) BaseURL() string {
	return cmp.Or(strings.TrimSuffix(c.Endpoint, "/"), "https://storage.googleapis.com")
}

func (c GCS) checkEndpoint() error {
	u, err := url.Parse(c.BaseURL())
	if err != nil || u.Host == "" || (c.BaseURL() != "http://"+u.Host && c.BaseURL() != "https://"+u.Host) {
		return errors.New("endpoint: want http://host:port or https://host:port, without a path or credentials")
	}
	google := u.Scheme == "https" && strings.HasSuffix(u.Hostname(), ".googleapis.com")
	loopback := u.Hostname() == "localhost" || net.ParseIP(u.Hostname()).IsLoopback()
	if !google && !loopback && !c.Anonymous {
		return errors.New("endpoint: credentials are sent only to https://*.googleapis.com and to loopback: " +
			"add anonymous=true for an emulator")
	}
	return nil
}

// CheckGCSClass refuses a storage class that does not suit a log.
func CheckGCSClass(class string) error {
	if strings.EqualFold(class, "ARCHIVE") {
		return errors.New("storage class ARCHIVE is not supported, because it bills every object for a year: " +
			"use STANDARD, NEARLINE, COLDLINE or none")
	}
	return nil
}
