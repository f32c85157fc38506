package lake_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	"path"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/apache/iceberg-go"
	"github.com/apache/iceberg-go/catalog/rest"
	"github.com/apache/iceberg-go/table"

	"github.com/malachilog/malachi/cmd/malachi/iceberg/lake"
	"github.com/malachilog/malachi/cmd/malachi/iceberg/writer"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/storage"
)

// restServer speaks the REST protocol for one table, without a network.
type restServer struct {
	w  *world
	mu sync.Mutex
	// screen, if not nil, sees each request first. It returns 0 to pass the request on.
	screen func(*http.Request) (status int, body string)

	defaults, overrides, tableConfig iceberg.Properties

	tokens   int // that were issued
	metadata table.Metadata
	commits  int
}

func (s *restServer) RoundTrip(r *http.Request) (*http.Response, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	status, body := 0, ""
	if s.screen != nil {
		status, body = s.screen(r)
	}
	if status == 0 {
		status, body = s.respond(r)
	}
	response := httptest.NewRecorder()
	response.Header().Set("Content-Type", "application/json")
	response.WriteHeader(status)
	_, err := response.WriteString(body)
	return response.Result(), err
}

func refuse(status int, reason string) (int, string) {
	return status, fmt.Sprintf(`{"error":{"message":%q,"type":"Refusal","code":%d}}`, reason, status)
}

func reply(fields map[string]any) (int, string) {
	body, err := json.Marshal(fields)
	if err != nil {
		return refuse(http.StatusBadRequest, err.Error())
	}
	return http.StatusOK, string(body)
}

func isCreate(r *http.Request) bool { return path.Base(r.URL.Path) == "tables" }

func isCommit(r *http.Request) bool {
	return r.Method == http.MethodPost && path.Base(r.URL.Path) == topicName
}

func isForToken(r *http.Request) bool { return path.Base(r.URL.Path) == "tokens" }

func (s *restServer) respond(r *http.Request) (int, string) {
	var err error
	switch {
	case isForToken(r):
		s.tokens++
		return reply(map[string]any{"access_token": fmt.Sprint(s.tokens), "expires_in": 1 << 20})
	case r.URL.Path == "/v1/config":
		return reply(map[string]any{"defaults": s.defaults, "overrides": s.overrides})
	case isCreate(r):
		err = s.create(r)
	case s.metadata == nil:
		return refuse(http.StatusNotFound, "no such table")
	case isCommit(r):
		err = s.commit(r)
	}
	if err != nil {
		return refuse(http.StatusConflict, err.Error())
	}
	return reply(map[string]any{
		"metadata-location": fmt.Sprintf("s3://lake/%d.metadata.json", s.commits),
		"metadata":          s.metadata, "config": s.tableConfig,
	})
}

func (s *restServer) create(r *http.Request) (err error) {
	if s.metadata != nil {
		return errors.New("the table exists")
	}
	var req struct {
		Schema     *iceberg.Schema        `json:"schema"`
		Spec       *iceberg.PartitionSpec `json:"partition-spec"`
		Properties iceberg.Properties     `json:"properties"`
	}
	if err := json.NewDecoder(r.Body).Decode(&req); err != nil {
		return err
	}
	s.metadata, err = table.NewMetadata(req.Schema, req.Spec, table.UnsortedSortOrder, "s3://lake/t", req.Properties)
	return err
}

func (s *restServer) commit(r *http.Request) error {
	var req struct {
		Requirements table.Requirements `json:"requirements"`
		Updates      table.Updates      `json:"updates"`
	}
	if err := json.NewDecoder(r.Body).Decode(&req); err != nil {
		return err
	}
	for _, requirement := range req.Requirements {
		if err := requirement.Validate(s.metadata); err != nil {
			return err
		}
	}
	next, err := table.UpdateTableMetadata(s.metadata, req.Updates, "")
	if err == nil {
		s.metadata, s.commits = next, s.commits+1
	}
	return err
}

func (s *restServer) configure() lake.RESTConfig {
	return lake.RESTConfig{
		URL: "http://catalog.invalid", Namespace: "malachi", Transport: s,
		Options: []rest.Option{rest.WithCredential("writer:secret")},
		Root:    lake.Place{Bucket: s.w.store, Location: "s3://lake"},
	}
}

func (s *restServer) connect() lake.Catalog {
	return lake.Uncompressed{lake.NewRESTCatalog(s.configure())}
}

// run returns context.DeadlineExceeded if the writer has not ended after an hour.
func (s *restServer) run(topics string, follow bool) error {
	ctx, cancel := context.WithTimeout(s.w.t.Context(), time.Hour)
	defer cancel()
	cfg := writer.Config{Topics: flags.ParsePatterns(topics), Follow: follow, Interval: time.Minute}
	return errors.Join(writer.New(cfg, s.w.deps(s.connect())).Run(ctx), ctx.Err())
}

func (s *restServer) load() *lake.Table {
	s.w.t.Helper()
	t := lake.NewTable(s.connect(), topicName)
	check(s.w.t, t.LoadOrCreate(s.w.t.Context()))
	return t
}

func (w *world) hasSaid(text string) bool {
	w.logMu.Lock()
	defer w.logMu.Unlock()
	return slices.ContainsFunc(w.log, func(line string) bool { return strings.Contains(line, text) })
}

func simulateREST(t *testing.T, run func(*testing.T, *world, *restServer)) {
	simulate(t, func(t *testing.T, w *world) {
		w.write("anna")
		run(t, w, &restServer{w: w})
	})
}

func TestConflictWithoutAChangeIsReportedInTheCatalogsWords(t *testing.T) {
	const reason = "the location is taken"
	conflictIf := func(isRefused func(*http.Request) bool) func(*http.Request) (int, string) {
		return func(r *http.Request) (int, string) {
			if isRefused(r) {
				return refuse(http.StatusConflict, reason)
			}
			return 0, ""
		}
	}
	for name, screen := range map[string]func(*http.Request) (int, string){
		"table":  conflictIf(isCreate),
		"commit": conflictIf(isCommit),
		"namespace": func(r *http.Request) (int, string) {
			if isCreate(r) {
				return refuse(http.StatusNotFound, "no such namespace")
			}
			return conflictIf(func(r *http.Request) bool { return r.URL.Path == "/v1/namespaces" })(r)
		},
		"plain text": func(r *http.Request) (int, string) {
			if isCommit(r) {
				return http.StatusConflict, reason
			}
			return 0, ""
		},
	} {
		simulateREST(t, func(t *testing.T, w *world, s *restServer) {
			s.screen = screen
			err := s.run("order*", false)
			if !errors.Is(err, lake.ErrCatalogConflict) || !strings.Contains(err.Error(), reason) {
				t.Errorf("%s: got %v, want a conflict because %s", name, err, reason)
			}
			if w.hasSaid("was deleted") || w.hasSaid("retrying") {
				t.Errorf("%s: the writer has said %q, want neither a deleted topic nor a retry", name, w.log)
			}
		})
	}
}

func TestFollowerOutlastsAConflict(t *testing.T) {
	simulateREST(t, func(t *testing.T, w *world, s *restServer) {
		until := time.Now().Add(5 * time.Minute)
		s.screen = func(r *http.Request) (int, string) {
			if isCreate(r) && time.Now().Before(until) {
				return refuse(http.StatusConflict, "still purging")
			}
			return 0, ""
		}
		err := s.run(topicName, true)
		if !errors.Is(err, context.DeadlineExceeded) || !w.hasSaid("still purging; retrying") {
			t.Errorf("got %v, want a follower that reports the conflict and continues", err)
		}
		if rows := s.load().State.Rows; rows != 1 {
			t.Errorf("got %d rows, want 1", rows)
		}
	})
}

func TestConflictWithAnotherWriterIsBelieved(t *testing.T) {
	simulateREST(t, func(t *testing.T, _ *world, s *restServer) {
		fast := s.load()
		isHidden := true // the other writer creates the table after the first load
		s.screen = func(r *http.Request) (int, string) {
			if isHidden && path.Base(r.URL.Path) == topicName {
				isHidden = false
				return refuse(http.StatusNotFound, "no such table")
			}
			return 0, ""
		}
		slow := s.load()
		check(t, fast.Begin().Commit(t.Context()))
		if err := slow.Begin().Commit(t.Context()); !errors.Is(err, lake.ErrChanged) {
			t.Errorf("got %v, want ErrChanged", err)
		}
	})
}

func TestTableThatStaysMissingIsNoDeletedTopic(t *testing.T) {
	simulateREST(t, func(t *testing.T, w *world, s *restServer) {
		s.screen = func(r *http.Request) (int, string) {
			if path.Base(r.URL.Path) == topicName {
				return refuse(http.StatusNotFound, "no such table")
			}
			return 0, ""
		}
		err := s.run("order*", false)
		if !errors.Is(err, lake.ErrNoTable) || errors.Is(err, storage.ErrTopicNotFound) || w.hasSaid("was deleted") {
			t.Errorf("got %v, want only a missing table", err)
		}
	})
}

func TestCatalogIsNotAskedForCredentials(t *testing.T) {
	simulateREST(t, func(t *testing.T, _ *world, s *restServer) {
		s.screen = func(r *http.Request) (int, string) {
			if asked := r.Header.Values("X-Iceberg-Access-Delegation"); asked != nil {
				return refuse(http.StatusBadRequest, fmt.Sprintf("cannot vend %q", asked))
			}
			return 0, ""
		}
		check(t, s.run(topicName, false))
	})
}

func TestTablesConfigurationOverridesTheCatalogs(t *testing.T) {
	simulateREST(t, func(t *testing.T, w *world, s *restServer) {
		s.defaults = iceberg.Properties{"a": "default", "b": "default", "c": "default"}
		s.overrides = iceberg.Properties{"b": "override", "c": "override"}
		s.tableConfig = iceberg.Properties{"c": "table"}
		var got iceberg.Properties
		cfg := s.configure()
		cfg.Root = lake.Place{}
		cfg.OpenPlace = func(_ context.Context, location string, config iceberg.Properties) (lake.Place, error) {
			got = config
			return lake.Place{Bucket: w.store, Location: location}, nil
		}
		check(t, lake.NewTable(lake.NewRESTCatalog(cfg), topicName).LoadOrCreate(t.Context()))
		if want := (iceberg.Properties{"a": "default", "b": "override", "c": "table"}); !maps.Equal(got, want) {
			t.Errorf("got %v, want %v", got, want)
		}
	})
}

func TestStaleTokenIsReplaced(t *testing.T) {
	for _, c := range []struct {
		status int
		body   string
	}{
		{http.StatusUnauthorized, `{"error":{"message":"unknown token","code":401}}`},
		{http.StatusUnauthorized, `{"error":"invalid_token"}`},
		{http.StatusUnauthorized, "Jwt is expired"},
		{419, ""},
	} {
		simulateREST(t, func(t *testing.T, _ *world, s *restServer) {
			loaded := s.load()
			commit := func(ctx context.Context) error { return loaded.Begin().Commit(ctx) }
			for _, call := range []func(context.Context) error{loaded.Load, commit} {
				stale := fmt.Sprint("Bearer ", s.tokens)
				s.screen = func(r *http.Request) (int, string) {
					if r.Header.Get("Authorization") == stale {
						return c.status, c.body
					}
					return 0, ""
				}
				if err := call(t.Context()); err != nil {
					t.Fatalf("after %d %s: got %v, want a new token", c.status, c.body, err)
				}
			}
			if s.commits != 1 {
				t.Errorf("got %d commits, want 1", s.commits)
			}
		})
	}
}

func TestDeniedFollowerEndsWithoutAnnouncingARetry(t *testing.T) {
	for _, topics := range []string{topicName, topicName + ",other"} {
		simulateREST(t, func(t *testing.T, w *world, s *restServer) {
			s.screen = func(r *http.Request) (int, string) {
				if isForToken(r) {
					return 0, ""
				}
				return refuse(http.StatusUnauthorized, "unknown client")
			}
			err := s.run(topics, true)
			if !errors.Is(err, lake.ErrCatalogDenied) || errors.Is(err, context.DeadlineExceeded) {
				t.Errorf("%s: got %v, want the run to end with a denial", topics, err)
			}
			if want := 2 * len(strings.Split(topics, ",")); s.tokens != want || w.hasSaid("retrying") {
				t.Errorf("%s: got %d tokens and %q, want %d tokens and no retry", topics, s.tokens, w.log, want)
			}
		})
	}
}
