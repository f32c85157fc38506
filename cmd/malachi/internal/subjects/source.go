package subjects

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"net/url"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/schema/schemaclient"
	"github.com/malachilog/malachi/services/host/transport"
	"github.com/malachilog/malachi/storage"
)

const (
	// credentialsVariable has the name that Confluent's tools use.
	credentialsVariable = "SCHEMA_REGISTRY_BASIC_AUTH_USER_INFO"
	// sourceAttempts bounds the requests to a registry that is limiting its rate.
	sourceAttempts = 8
)

// Source is the registry that an import reads. It never gets the cluster's credential.
type Source struct {
	flag                             string // the one with the address, such as --from
	address, credentialsFile, caFile string

	http *http.Client
	user *url.Userinfo // may be nil
}

// AddSourceFlags adds the flags NAME, NAME-credentials and NAME-ca.
func AddSourceFlags(cmd *cobra.Command, name, usage string) *Source {
	s, fl := &Source{flag: "--" + name}, cmd.Flags()
	fl.StringVar(&s.address, name, "", usage)
	fl.Var(flags.Path(&s.credentialsFile, ""), name+"-credentials", "`FILE` with USER:PASSWORD for that registry")
	fl.Var(flags.Path(&s.caFile, ""), name+"-ca", "PEM `FILE` with the CAs of that registry (default: the system's)")
	return s
}

// open validates the flags, and removes any credentials from address.
func (s *Source) open(cmd *cobra.Command) (*schemaclient.Client, error) {
	u, err := url.Parse(strings.TrimSpace(s.address))
	if err != nil || (u.Scheme != "http" && u.Scheme != "https") || u.Host == "" || u.RawQuery+u.Fragment != "" {
		return nil, exit.Usage("%s: want the URL of a registry, such as https://registry.example.com:8081", s.flag)
	}
	s.user, u.User = u.User, nil
	s.address = u.String()
	text, origin := os.Getenv(credentialsVariable), credentialsVariable
	if s.credentialsFile != "" {
		origin = s.credentialsFile
		if text, err = readText(cmd.InOrStdin(), s.credentialsFile); err != nil {
			return nil, exit.Usage("%s-credentials: %w", s.flag, err)
		}
	}
	if s.credentialsFile != "" || (s.user == nil && text != "") {
		name, password, found := strings.Cut(strings.TrimSpace(text), ":")
		s.user = url.UserPassword(name, password)
		if !found || strings.Contains(name+password, "\n") {
			return nil, exit.Usage("%s: want one line with USER:PASSWORD", origin)
		}
	}
	allowed, _ := session.FlagOrEnv(cmd, "allow-plaintext", "MALACHI_ALLOW_PLAINTEXT")
	if plain, _ := strconv.ParseBool(allowed); s.user != nil && u.Scheme == "http" && !plain &&
		!transport.IsLoopback(u.Hostname()) {
		return nil, exit.Usage("the password would be sent unencrypted to %s: use https, or pass --allow-plaintext", u)
	}
	roundTripper, err := session.NewTransport(s.caFile)
	s.http = &http.Client{
		Transport: roundTripper, Timeout: time.Minute,
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
	}
	return schemaclient.New(s, s.address), err
}

// Do implements schemaclient.Doer for requests without a body.
func (s *Source) Do(req *http.Request) (*http.Response, error) {
	if s.user != nil {
		password, _ := s.user.Password()
		req.SetBasicAuth(s.user.Username(), password)
	}
	pauses := pause.Backoff{First: 250 * time.Millisecond, Max: 10 * time.Second}
	for attempt := 1; ; attempt++ {
		res, err := s.http.Do(req)
		if err != nil || res.StatusCode != http.StatusTooManyRequests || attempt == sourceAttempts {
			return res, err
		}
		_ = res.Body.Close()                        // it was not read
		_ = pause.For(req.Context(), pauses.Next()) // the next request reports a cancellation
	}
}

// explainFailure describes an error of readContents.
func (s *Source) explainFailure(ctx context.Context, err error) error {
	err = fmt.Errorf("cannot read the registry at %s, so nothing was imported: %w", s.address, err)
	e, isRefusal := errors.AsType[*schemaclient.Error](err)
	switch {
	case ctx.Err() != nil:
		return exit.ErrInterrupted
	case isRefusal && classify(e) == exit.ErrDenied:
		return refusal{fmt.Errorf("%w: check %s-credentials", err, s.flag), exit.ErrDenied}
	case isRefusal && e.Code == 0 && e.Status < http.StatusInternalServerError:
		return refusal{fmt.Errorf("%w: check %s", err, s.flag), storage.ErrInvalid}
	case isRefusal:
		return refusal{err, classify(e)}
	case errors.As(err, new(*url.Error)):
		err = fmt.Errorf("%w: check %s, and %[2]s-ca for a private CA", err, s.flag)
		return refusal{err, storage.ErrUnavailable}
	}
	return err
}

// contents are what an import copies.
type contents struct {
	config
	subjects []*history // sorted by name
}

// history is a subject.
type history struct {
	name string
	config
	versions []stored
}

// config holds the own settings of a registry or a subject.
type config struct {
	level string // or ""
	// unsupported names those that change what clients do, and cannot be stored.
	unsupported []string
}

func readConfig(ctx context.Context, registry *schemaclient.Client, subject string) (c config, _ error) {
	all, err := registry.GetConfig(ctx, subject)
	for _, name := range slices.Sorted(maps.Keys(all)) {
		switch value := fmt.Sprint(all[name]); {
		case name == "compatibilityLevel":
			c.level, _ = all[name].(string)
		case name == "normalize", strings.HasPrefix(name, "validate"): // they concern only new registrations
		case !slices.Contains([]string{"", "<nil>", "false", "map[]", "[]"}, value):
			c.unsupported = append(c.unsupported, name)
		}
	}
	return c, err
}

func readContents(ctx context.Context, registry *schemaclient.Client) (c contents, _ error) {
	names, err := registry.ListSubjects(ctx, true)
	if err != nil {
		return c, err
	}
	if c.config, err = readConfig(ctx, registry, ""); err != nil {
		return c, err
	}
	for _, name := range slices.Sorted(slices.Values(names)) {
		h, err := readHistory(ctx, registry, name)
		if err != nil {
			return c, fmt.Errorf("subject %s: %w", name, err)
		}
		c.subjects = append(c.subjects, h)
	}
	return c, nil
}

// readHistory returns one without versions if the subject does not exist.
func readHistory(ctx context.Context, registry *schemaclient.Client, name string) (h *history, err error) {
	h = &history{name: name}
	h.versions, err = readVersions(ctx, registry, name, true)
	for i := 0; err == nil && i < len(h.versions); i++ {
		h.versions[i].Text, err = registry.GetRegistered(ctx, &h.versions[i].Version)
	}
	if err == nil || schemaclient.HasCode(err, schemaclient.SubjectNotFound) {
		h.config, err = readConfig(ctx, registry, name)
	}
	return h, err
}

// find returns a version by its number or schemaclient.Latest, or nil. h may be nil.
func (h *history) find(number int32) *stored {
	if h == nil {
		return nil
	}
	for i, v := range slices.Backward(h.versions) {
		if v.Number == number || (number == schemaclient.Latest && !v.isDeleted) {
			return &h.versions[i]
		}
	}
	return nil
}

// sortVersions returns all versions, each after those that it refers to.
func (c contents) sortVersions() (sorted []*stored) {
	byName, visited := map[string]*history{}, map[*stored]bool{}
	for _, h := range c.subjects {
		byName[h.name] = h
	}
	var visit func(v *stored)
	visit = func(v *stored) {
		if v == nil || visited[v] { // the registry refuses a missing reference, and so a cycle
			return
		}
		visited[v] = true
		for i, r := range v.References {
			if target := byName[r.Subject].find(r.Version); target != nil {
				v.References[i].Version = target.Number
				visit(target)
			}
		}
		sorted = append(sorted, v)
	}
	for _, h := range c.subjects {
		for i := range h.versions {
			visit(&h.versions[i])
		}
	}
	return sorted
}
