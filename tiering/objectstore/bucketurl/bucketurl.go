// Package bucketurl parses the URLs of buckets, and opens them. It links no cloud SDK: a program
// gets the cloud drivers from package drivers.
//
//	dir:/path                           a directory, created if missing
//	s3://bucket/prefix?…                Amazon S3, or a compatible store at endpoint=
//	minio://host:9000/bucket/prefix?…   MinIO
//	gs://bucket/prefix?…                Google Cloud Storage
//	az://container/prefix?account=…     Azure Blob Storage
//
// All keys are placed under the optional prefix. URLs are logged, so they must not contain
// credentials. Those come from the environment, shared files or the cloud's default chain.
package bucketurl

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"net"
	"net/url"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/cloudconfig"
	"github.com/malachilog/malachi/tiering/objectstore/dirstore"
)

// Target is a parsed URL. Exactly one driver configuration is set.
type Target struct {
	Azure  *cloudconfig.Azure
	Dir    *Dir
	GCS    *cloudconfig.GCS
	S3     *cloudconfig.S3
	Minio  *cloudconfig.MinIO
	Prefix string // "" for none
	url    string
}

// Dir configures a directory bucket.
type Dir struct {
	Path string // absolute or relative to the working directory
	dirstore.Config
}

// String is the URL as it was given. It holds no secrets.
func (t Target) String() string { return t.url }

// CheckSupported rejects a bucket whose name shows that it is unsuitable for new data. Parse and
// Open accept it, so that data that is already there stays readable.
func CheckSupported(raw string) error {
	t, _ := Parse(raw) // a malformed URL fails when it is opened
	if t.S3 != nil && (strings.HasSuffix(t.S3.Bucket, "--x-s3") || strings.HasSuffix(t.S3.Bucket, "--xa-s3")) {
		return fmt.Errorf("bucket %q: S3 Express One Zone and other directory buckets are not supported, "+
			"because their listings are not sorted: use a general purpose bucket", t.S3.Bucket)
	}
	return nil
}

// Parse parses a URL and reports all problems as one objectstore.ErrInvalid.
func Parse(raw string) (Target, error) {
	t := Target{url: raw}
	if err := checkAzureMistakes(raw); err != nil {
		return t, err
	}
	u, err := url.Parse(raw)
	if err != nil {
		// url.Parse quotes its input in the error, which may include a secret key.
		return t, fmt.Errorf("bucket url: %w: it can't be read as a URL; if there are credentials in it, "+
			"set %s instead", objectstore.ErrInvalid, credentialVariables(raw))
	}
	if u.User != nil || (u.Port() != "" && strings.Contains(u.Path, "@")) {
		// A / in the secret makes the user info parse as host and port.
		return t, fmt.Errorf("bucket url: %w: credentials in the URL: it is logged and shown; "+
			"set %s instead", objectstore.ErrInvalid, credentialVariables(raw))
	}
	q, err := url.ParseQuery(u.RawQuery)
	if strings.Contains(u.RawQuery, ";") {
		return t, fmt.Errorf("bucket url %q: %w: write & between options, not ; or &amp;",
			redactURL(u), objectstore.ErrInvalid)
	}
	if err != nil {
		return t, fmt.Errorf("bucket url %q: %w: its options can't be read", redactURL(u), objectstore.ErrInvalid)
	}
	o := &options{values: q}
	switch u.Scheme {
	case "az":
		t.parseAzure(u, o)
	case "dir":
		t.parseDir(u, o)
	case "gs":
		t.parseGCS(u, o)
	case "s3":
		t.parseS3(u, o)
	case "minio":
		t.parseMinio(u, o)
	case "http", "https":
		return t, fmt.Errorf("bucket url %q: %w: this is the address of a server: %s",
			redactURL(u), objectstore.ErrInvalid, endpointHint(u.Scheme, u))
	default:
		return t, fmt.Errorf("bucket url %q: %w: scheme %q: want dir:/path, "+
			"s3://bucket/prefix, gs://bucket/prefix, az://container/prefix or minio://host:9000/bucket/prefix",
			redactURL(u), objectstore.ErrInvalid, u.Scheme)
	}
	if u.Fragment != "" {
		o.addErrorf("a # has no meaning here")
	}
	if t.Prefix != "" {
		if err := objectstore.CheckKey("prefix", t.Prefix); err != nil {
			o.faults = append(o.faults, err)
		}
	}
	if err := o.finish(); err != nil {
		// The drivers' errors repeat the kind, and joined errors take a line each.
		text := strings.NewReplacer(objectstore.ErrInvalid.Error()+": ", "", "\n", "; ").Replace(err.Error())
		return t, fmt.Errorf("bucket url %q: %w: %s", redactURL(u), objectstore.ErrInvalid, text)
	}
	return t, nil
}

// credentialVariables names the environment variables that hold the credentials for a URL.
func credentialVariables(raw string) string {
	switch scheme, _, _ := strings.Cut(raw, ":"); scheme {
	case "az":
		return "AZURE_STORAGE_KEY"
	case "gs":
		return "GOOGLE_APPLICATION_CREDENTIALS"
	default:
		return "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
	}
}

// redactURL formats u for error messages without its query, which may contain a secret.
func redactURL(u *url.URL) string {
	out := url.URL{Scheme: u.Scheme, Opaque: u.Opaque, Host: u.Host, Path: u.Path}
	if u.RawQuery != "" {
		return out.String() + "?…"
	}
	return out.String()
}

// ReadOnly returns the read-only form of a URL. Only directories have one; the other drivers write
// nothing on open.
func ReadOnly(raw string) (string, error) {
	t, err := Parse(raw)
	if err != nil || t.Dir == nil || t.Dir.ReadOnly {
		return raw, err
	}
	u, err := url.Parse(raw)
	if err != nil {
		return raw, unwrapURLError(err)
	}
	q := u.Query()
	q.Set("read_only", "true")
	u.RawQuery = q.Encode()
	return u.String(), nil
}

// Absolute makes the path of a dir: URL absolute. Other and invalid URLs are returned unchanged.
func Absolute(raw string) string {
	t, err := Parse(raw)
	if err != nil || t.Dir == nil || filepath.IsAbs(t.Dir.Path) {
		return raw
	}
	path, err := filepath.Abs(t.Dir.Path)
	if err != nil {
		return raw
	}
	_, query, _ := strings.Cut(raw, "?")
	u := url.URL{Scheme: "dir", OmitHost: true, Path: filepath.ToSlash(path), RawQuery: query}
	return u.String()
}

// OrDirectory returns the URL for a destination that is a URL or the path of a directory. A
// mistyped URL, such as s3:/bucket, does not become a directory.
func OrDirectory(destination string) string {
	if first, _, _ := strings.Cut(destination, "/"); strings.Contains(first, ":") {
		return destination
	}
	if path, err := filepath.Abs(destination); err == nil { // otherwise opening it fails
		destination = path
	}
	return (&url.URL{Scheme: "dir", OmitHost: true, Path: destination}).String()
}

func unwrapURLError(err error) error {
	var ue *url.Error
	if errors.As(err, &ue) {
		return ue.Err
	}
	return err
}

func (t *Target) parseDir(u *url.URL, o *options) {
	p := u.Opaque // dir:relative
	if p == "" {
		p = u.Path
	}
	if u.Host != "" {
		o.addErrorf("dir://%s: write dir:/path for a directory, without a host", u.Host)
	}
	if p == "" {
		o.addErrorf("dir: needs a path")
	}
	t.Dir = &Dir{Path: filepath.FromSlash(p), Config: dirstore.Config{ReadOnly: o.getBool("read_only")}}
}

func (t *Target) parseGCS(u *url.URL, o *options) {
	t.Prefix = strings.Trim(u.Path, "/")
	t.GCS = &cloudconfig.GCS{
		Bucket:       u.Host,
		Endpoint:     o.getString("endpoint"),
		Anonymous:    o.getBool("anonymous"),
		StorageClass: o.getString("storage_class"),
	}
	if err := t.GCS.Validate(); err != nil {
		o.faults = append(o.faults, err)
	}
}

func (t *Target) parseS3(u *url.URL, o *options) {
	t.Prefix = strings.Trim(u.Path, "/")
	t.S3 = &cloudconfig.S3{
		Bucket:       u.Host,
		Region:       o.getString("region"),
		Endpoint:     o.getString("endpoint"),
		PathStyle:    o.getBool("path_style"),
		Checksums:    cloudconfig.Checksums(o.getString("checksums")),
		SSE:          o.getString("sse"),
		KMSKey:       o.getString("kms_key"),
		StorageClass: o.getString("storage_class"),
	}
	if err := t.S3.Validate(); err != nil {
		o.faults = append(o.faults, err)
	}
	if u.Port() != "" || net.ParseIP(u.Hostname()) != nil || strings.HasSuffix(u.Host, ".amazonaws.com") {
		o.addErrorf("%s is a server, not a bucket: %s", u.Host, endpointHint("https", u))
	}
	if includesBucket(t.S3.Endpoint, u.Host) {
		o.addErrorf("endpoint: remove the bucket name %s from it", u.Host)
	}
	o.checkBucketName(u.Host)
}

// includesBucket reports whether an endpoint has the bucket's name as its path, or as the first
// label of an AWS host name.
func includesBucket(endpoint, bucket string) bool {
	e, err := url.Parse(endpoint)
	if err != nil || bucket == "" {
		return false
	}
	isVirtualHost := strings.HasPrefix(e.Host, bucket+".") && strings.HasSuffix(e.Host, ".amazonaws.com")
	return strings.Trim(e.Path, "/") == bucket || isVirtualHost
}

// endpointHint suggests the correct form of a URL that has a server in place of the bucket. AWS
// needs only a region.
func endpointHint(scheme string, u *url.URL) string {
	bucket, _, _ := strings.Cut(strings.Trim(u.Path, "/"), "/")
	bucket = cmp.Or(bucket, "BUCKET")
	if strings.HasSuffix(u.Host, ".amazonaws.com") {
		return "want s3://BUCKET/PREFIX?region=REGION"
	}
	if strings.HasSuffix(u.Host, ".googleapis.com") || strings.HasSuffix(u.Host, ".cloud.google.com") {
		return "want gs://BUCKET/PREFIX"
	}
	return fmt.Sprintf("want s3://%s?endpoint=%s://%s", bucket, scheme, u.Host)
}

func (t *Target) parseMinio(u *url.URL, o *options) {
	bucket, prefix, _ := strings.Cut(strings.TrimPrefix(u.Path, "/"), "/")
	t.Prefix = strings.Trim(prefix, "/")
	t.Minio = &cloudconfig.MinIO{
		Endpoint:     u.Host,
		Bucket:       bucket,
		Plain:        o.getString("tls") != "" && !o.getBool("tls"),
		Region:       o.getString("region"),
		StorageClass: o.getString("storage_class"),
	}
	if u.Host == "" || bucket == "" {
		o.addErrorf("want minio://host:9000/bucket")
	}
	o.checkBucketName(bucket)
}

// options parses query options, collecting errors and the names that were read.
type options struct {
	values url.Values
	known  []string
	faults []error
}

func (o *options) addErrorf(format string, args ...any) {
	o.faults = append(o.faults, fmt.Errorf(format, args...))
}

// checkBucketName rejects too short a name, which would otherwise look like a network failure.
func (o *options) checkBucketName(name string) {
	if name != "" && len(name) < 3 {
		o.addErrorf("bucket %q: the name must have at least 3 characters", name)
	}
}

func (o *options) getString(name string) string {
	if !slices.Contains(o.known, name) {
		o.known = append(o.known, name)
	}
	v := o.values[name]
	switch {
	case len(v) == 0:
		return ""
	case len(v) > 1:
		o.addErrorf("option %s is given %d times", name, len(v))
	case v[0] == "":
		o.addErrorf("option %s has no value", name)
	}
	return v[0]
}

func (o *options) getBool(name string) bool {
	v := o.getString(name)
	if v == "" {
		return false
	}
	b, err := strconv.ParseBool(v)
	if err != nil {
		o.addErrorf("option %s=%s: want true or false", name, v)
	}
	return b
}

// finish returns all collected errors, plus one for each unknown option.
func (o *options) finish() error {
	slices.Sort(o.known)
	for _, name := range slices.Sorted(maps.Keys(o.values)) {
		if !slices.Contains(o.known, name) {
			o.addErrorf("unknown option %q (known are %s)", name, strings.Join(o.known, ", "))
		}
	}
	return errors.Join(o.faults...)
}
