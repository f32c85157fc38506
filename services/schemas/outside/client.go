package outside

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"strings"
	"time"

	"github.com/malachilog/malachi/internal/secretfile"
	"github.com/malachilog/malachi/services/machine"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/schema"
	"github.com/malachilog/malachi/storage/schema/registry"
)

const (
	// maxAnswerBytes has room for the largest schema, escaped.
	maxAnswerBytes = 2 << 20
	maxConnections = 16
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

type client struct {
	cfg  Config
	http *http.Client
}

func newClient(cfg Config, dial machine.DialFunc) client {
	return client{cfg, &http.Client{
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
	}}
}

// document is a schema, or a version of a subject, in the API.
type document struct {
	ID         schema.ID
	Subject    string
	Version    int32
	SchemaType schema.Type
	Schema     string
	References []reference
}

type reference struct {
	Name, Subject string
	Version       int32
}

// get decodes the answer for a path. Errors: registry.ErrSchemaNotFound, *storage.LimitError,
// storage.ErrUnavailable.
func (c client) get(ctx context.Context, path string, into any) error {
	fail := func(cause any) error { return fmt.Errorf("GET %.300s: %v: %w", path, cause, storage.ErrUnavailable) }
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, strings.TrimRight(c.cfg.URL, "/")+path, nil)
	if err != nil {
		return fail(err)
	}
	req.Header.Set("Accept", "application/vnd.schemaregistry.v1+json, application/json")
	user, password, err := c.cfg.readCredentials()
	if err != nil {
		return fail(err)
	}
	if user+password != "" {
		req.SetBasicAuth(user, password)
	}
	res, err := c.http.Do(req)
	if err != nil {
		return fail(err)
	}
	defer func() { _ = res.Body.Close() }() // it was only read
	body, err := io.ReadAll(io.LimitReader(res.Body, maxAnswerBytes+1))
	switch status := res.StatusCode; {
	case err != nil:
		return fail(err)
	// A proxy without a backend must not make a schema count as deleted. Only this route tells:
	// a registry can lack the others, and a proxy can refuse the name of a subject.
	case status == http.StatusNotFound && isPathOfID(path) && !json.Valid(body):
		return fail("status 404 does not come from a schema registry: check the URL")
	// These concern one name, which a tenant can choose, so they must not count as an outage.
	case status == http.StatusNotFound, status == http.StatusForbidden, status == http.StatusBadRequest,
		status == http.StatusUnprocessableEntity:
		return registry.ErrSchemaNotFound
	case status != http.StatusOK:
		return fail(res.Status)
	case len(body) > maxAnswerBytes:
		return schema.LimitBytes.Exceeded(0)
	}
	err = json.Unmarshal(body, into)
	if d, isDocument := into.(*document); err != nil || (isDocument && d.Schema == "") {
		return fail("the answer is not that of a schema registry")
	}
	return nil
}

func isPathOfID(path string) bool {
	id, found := strings.CutPrefix(path, "/schemas/ids/")
	return found && !strings.Contains(id, "/")
}

func (c client) getVersion(ctx context.Context, subject string, number int32, query string) (d document, _ error) {
	if strings.Trim(subject, ".") == "" || len(subject) > registry.LimitSubject.Max { // no segment of a path
		return d, registry.ErrSchemaNotFound
	}
	version := fmt.Sprint(number)
	if number == registry.Latest {
		version = "latest"
	}
	err := c.get(ctx, "/subjects/"+url.PathEscape(subject)+"/versions/"+version+query, &d)
	return d, err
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
	if g := name.GUID; name.ID == 0 {
		var ids []document
		path := fmt.Sprintf("/schemas/guids/%x-%x-%x-%x-%x/ids", g[:4], g[4:6], g[6:8], g[8:10], g[10:])
		if err := c.get(ctx, path, &ids); err != nil || len(ids) == 0 {
			return nil, cmp.Or(err, registry.ErrSchemaNotFound)
		}
		name.ID = ids[0].ID
	}
	var d document
	path := fmt.Sprint("/schemas/ids/", name.ID)
	if err := c.get(ctx, path, &d); err != nil {
		return nil, err
	}
	f := &fetched{id: name.ID, bytes: len(d.Schema), named: map[string]bool{}}
	f.source = schema.Source{Type: cmp.Or(d.SchemaType, schema.Avro), Text: d.Schema}
	if err := f.source.Check(); err != nil {
		return nil, err
	}
	if err := c.collect(ctx, f, d.References); err != nil {
		return nil, err
	}
	return f, c.listUses(ctx, f, path+"/versions")
}

// listUses adds the versions that have a schema. Only a second list shows which are deleted.
func (c client) listUses(ctx context.Context, f *fetched, path string) error {
	listed := map[reference]bool{}
	for _, query := range []string{"", "?deleted=true"} {
		var versions []reference
		if err := c.get(ctx, path+query, &versions); err != nil && !errors.Is(err, registry.ErrSchemaNotFound) {
			return err
		}
		for _, v := range versions {
			if !listed[v] {
				listed[v] = true
				version := registry.Version{Number: v.Version, ID: f.id, Deleted: query != ""}
				f.uses = append(f.uses, registry.Use{Subject: v.Subject, Version: version})
				f.bytes += 64 + len(v.Subject)
			}
		}
	}
	return nil
}

// collect adds references to a source, each after its own.
func (c client) collect(ctx context.Context, f *fetched, references []reference) error {
	for _, r := range references {
		if f.named[r.Name] {
			continue
		}
		f.named[r.Name] = true
		if len(f.named) > schema.LimitReferences.Max {
			return schema.LimitReferences.Exceeded(0)
		}
		d, err := c.getVersion(ctx, r.Subject, r.Version, "?deleted=true")
		if errors.Is(err, registry.ErrSchemaNotFound) {
			return fmt.Errorf("the registry lacks its reference %.200q: %w", r.Name, storage.ErrInvalid)
		} else if err != nil {
			return err
		}
		if f.bytes += len(r.Name) + len(d.Schema); f.bytes > schema.LimitBytes.Max {
			return schema.LimitBytes.Exceeded(0)
		}
		if err := c.collect(ctx, f, d.References); err != nil {
			return err
		}
		f.source.References = append(f.source.References, schema.Reference{Name: r.Name, Text: d.Schema})
	}
	return nil
}
