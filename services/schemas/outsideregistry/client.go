package outsideregistry

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"strings"
	"time"

	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/registry"
	"github.com/malachilog/malachi/internal/schema/schemaclient"
	"github.com/malachilog/malachi/internal/secretfile"
	"github.com/malachilog/malachi/services/host/machine"
	"github.com/malachilog/malachi/storage"
)

const (
	// maxResponseBytes has room for the largest schema, escaped.
	maxResponseBytes = 2 << 20
	maxConnections   = 16
)

// Config names a registry. User and Password are sent with Basic authentication.
type Config struct {
	URL, User, Password string
	// UserFile and PasswordFile override User and Password. They are read for each request.
	UserFile, PasswordFile string
}

// CheckFiles checks that the credentials can be read. Errors: storage.ErrInvalid.
func (c Config) CheckFiles() error {
	if _, _, err := c.readCredentials(); err != nil {
		return fmt.Errorf("%w: %w", err, storage.ErrInvalid)
	}
	return nil
}

func (c Config) readCredentials() (user, password string, err error) {
	pair := secretfile.Pair{
		Name:   secretfile.Source{Setting: "schema_registry_user_file", Path: c.UserFile, Value: c.User},
		Secret: secretfile.Source{Setting: "schema_registry_password_file", Path: c.PasswordFile, Value: c.Password},
	}
	// Basic authentication allows either part to be empty, for example beside a token.
	pair.Name.MayBeEmpty, pair.Secret.MayBeEmpty = true, true
	return pair.Read()
}

// Check accepts the zero value.
func (c Config) Check() error {
	switch u, err := url.Parse(c.URL); {
	case c == Config{}:
	case c.URL == "":
		return errors.New("schema_registry_user and schema_registry_password require schema_registry_url")
	case err != nil || (u.Scheme != "http" && u.Scheme != "https") || u.Host == "" || u.RawQuery+u.Fragment != "" ||
		strings.Contains(u.Path, "://"): // Confluent's clients take a list
		return errors.New("schema_registry_url: want one URL, such as https://registry.example.net:8081")
	case u.User != nil:
		return errors.New("schema_registry_url: put the credentials into schema_registry_user and " +
			"schema_registry_password")
	}
	return nil
}

// client reads schemas with their references, within a broker's limits.
type client struct {
	api  *schemaclient.Client
	http *http.Client
}

func newClient(cfg Config, dial machine.DialFunc) client {
	httpClient := &http.Client{
		Transport: &http.Transport{
			// A connection attempt outlives its request, and counts against maxConnections. Without
			// timeouts of their own, hanging ones would prevent all further lookups.
			DialContext: func(ctx context.Context, network, addr string) (net.Conn, error) {
				ctx, cancel := context.WithTimeout(ctx, lookupTimeout)
				defer cancel()
				return dial(ctx, network, addr)
			},
			TLSHandshakeTimeout: lookupTimeout,
			MaxConnsPerHost:     maxConnections,
			MaxIdleConnsPerHost: maxConnections,
			IdleConnTimeout:     time.Minute,
			Proxy:               http.ProxyFromEnvironment,
		},
		// A broker opens only the address that its operator has named.
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
	}
	return client{api: schemaclient.New(authenticator{cfg, httpClient}, cfg.URL), http: httpClient}
}

// authenticator adds the credentials to the requests of a schemaclient.Client.
type authenticator struct {
	cfg  Config
	http *http.Client
}

// Do implements schemaclient.Doer.
func (a authenticator) Do(req *http.Request) (*http.Response, error) {
	user, password, err := a.cfg.readCredentials()
	if err != nil {
		return nil, err
	}
	if user+password != "" {
		req.SetBasicAuth(user, password)
	}
	return a.http.Do(req)
}

// get decodes the answer for a path. Errors: registry.ErrSchemaNotFound, *storage.LimitError,
// storage.ErrUnavailable.
func (c client) get(ctx context.Context, path string, into any) error {
	fail := func(cause any) error { return fmt.Errorf("GET %.300s: %v: %w", path, cause, storage.ErrUnavailable) }
	res, err := c.api.Get(ctx, path, maxResponseBytes+1)
	if err != nil {
		return fail(err)
	}
	switch status := res.StatusCode; {
	// A proxy without a backend must not make a schema count as deleted. Only this route tells:
	// a registry can lack the others, and a proxy can refuse the name of a subject.
	case status == http.StatusNotFound && schemaclient.IsSchemaPath(path) && !json.Valid(res.Body):
		return fail("status 404 does not come from a schema registry: check the URL")
	// These concern one name, which a tenant can choose, so they must not count as an outage.
	case status == http.StatusNotFound, status == http.StatusForbidden, status == http.StatusBadRequest,
		status == http.StatusUnprocessableEntity:
		return registry.ErrSchemaNotFound
	case status != http.StatusOK:
		return fail(res.Status)
	case len(res.Body) > maxResponseBytes:
		return schema.LimitBytes.Exceeded(0)
	}
	err = json.Unmarshal(res.Body, into)
	if v, isVersion := into.(*schemaclient.Version); err != nil || (isVersion && v.Text == "") {
		return fail("the answer is not that of a schema registry")
	}
	return nil
}

// getVersion returns a version by its number or registry.Latest, which equals schemaclient.Latest.
// deleted also finds a soft-deleted version.
func (c client) getVersion(
	ctx context.Context, subject string, number int32, deleted bool,
) (v schemaclient.Version, _ error) {
	if strings.Trim(subject, ".") == "" || len(subject) > registry.LimitSubject.Max { // no segment of a path
		return v, registry.ErrSchemaNotFound
	}
	err := c.get(ctx, schemaclient.VersionPath(subject, number, deleted), &v)
	return v, err
}

// fetched is a schema with its references and its subjects.
type fetched struct {
	id     schema.ID
	source schema.Source
	uses   []registry.Use
	bytes  int
	named  map[string]bool
}

func (c client) fetch(ctx context.Context, name schema.Name) (*fetched, error) {
	if name.ID == 0 {
		var ids []struct{ ID schema.ID }
		if err := c.get(ctx, schemaclient.IDsPath(name.GUID), &ids); err != nil || len(ids) == 0 {
			return nil, cmp.Or(err, registry.ErrSchemaNotFound)
		}
		name.ID = ids[0].ID
	}
	var v schemaclient.Version
	if err := c.get(ctx, schemaclient.SchemaPath(int32(name.ID)), &v); err != nil {
		return nil, err
	}
	f := &fetched{id: name.ID, bytes: len(v.Text), named: map[string]bool{}}
	f.source = schema.Source{Type: cmp.Or(schema.Type(v.Type), schema.Avro), Text: v.Text}
	if err := f.source.Check(); err != nil {
		return nil, err
	}
	if err := c.collect(ctx, f, v.References); err != nil {
		return nil, err
	}
	return f, c.listUses(ctx, f)
}

// listUses adds the versions that have a schema. Only a second list shows which are deleted.
func (c client) listUses(ctx context.Context, f *fetched) error {
	listed := map[schemaclient.Reference]bool{}
	for _, deleted := range []bool{false, true} {
		var versions []schemaclient.Reference
		err := c.get(ctx, schemaclient.UsesPath(int32(f.id), deleted), &versions)
		if err != nil && !errors.Is(err, registry.ErrSchemaNotFound) {
			return err
		}
		for _, v := range versions {
			if !listed[v] {
				listed[v] = true
				version := registry.Version{Number: v.Version, ID: f.id, Deleted: deleted}
				f.uses = append(f.uses, registry.Use{Subject: v.Subject, Version: version})
				f.bytes += 64 + len(v.Subject)
			}
		}
	}
	return nil
}

// collect adds references to a source, each after its own.
func (c client) collect(ctx context.Context, f *fetched, references []schemaclient.Reference) error {
	for _, r := range references {
		if f.named[r.Name] {
			continue
		}
		f.named[r.Name] = true
		if len(f.named) > schema.LimitReferences.Max {
			return schema.LimitReferences.Exceeded(0)
		}
		v, err := c.getVersion(ctx, r.Subject, r.Version, true)
		if errors.Is(err, registry.ErrSchemaNotFound) {
			return fmt.Errorf("the registry lacks its reference %.200q: %w", r.Name, storage.ErrInvalid)
		} else if err != nil {
			return err
		}
		if f.bytes += len(r.Name) + len(v.Text); f.bytes > schema.LimitBytes.Max {
			return schema.LimitBytes.Exceeded(0)
		}
		if err := c.collect(ctx, f, v.References); err != nil {
			return err
		}
		f.source.References = append(f.source.References, schema.Reference{Name: r.Name, Text: v.Text})
	}
	return nil
}
