package outsideregistry

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/sim/memnet"
	"github.com/malachilog/malachi/internal/core/fairshare"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/registry"
	"github.com/malachilog/malachi/storage"
)

// requestsPerLookup is for a schema that exists and has no references.
const requestsPerLookup = 3

// fixture is a Registry and its server, on a simulated network and clock.
type fixture struct {
	*testing.T
	*Registry
	process *memnet.Process
	address string
	logged  bytes.Buffer

	mu sync.Mutex
	// answers are by the path and the query. Others are not found.
	answers map[string]string
	// instead, if not nil, serves all requests.
	instead  http.HandlerFunc
	requests []string
}

func withRegistry(t *testing.T, test func(*fixture)) {
	synctest.Test(t, func(t *testing.T) {
		host := memnet.New(1).AddHost("registry")
		f := &fixture{T: t, process: host.StartProcess(), address: host.Addr(8081), answers: map[string]string{}}
		defer f.process.Kill()
		l, err := f.process.Listen(t.Context(), f.address)
		if err != nil {
			t.Fatal(err)
		}
		server := &http.Server{Handler: f}
		defer server.Close()
		go server.Serve(l)
		// No proxy of the environment applies to localhost.
		f.Registry = New(Config{URL: "http://localhost/api/", User: "ann", Password: "secret"}, f.dial,
			slog.New(slog.NewTextHandler(&f.logged, nil)))
		defer f.Close()
		f.addSchema(1, `"int"`)
		test(f)
	})
}

func (f *fixture) dial(ctx context.Context, network, addr string) (net.Conn, error) {
	if !strings.HasPrefix(addr, "localhost:") {
		f.Errorf("dialed %s", addr)
	}
	return f.process.Dial(ctx, network, f.address)
}

func (f *fixture) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	path, hasPrefix := strings.CutPrefix(r.RequestURI, "/api")
	if user, password, _ := r.BasicAuth(); !hasPrefix || user != "ann" || password != "secret" {
		f.Errorf("%s as %s:%s", r.RequestURI, user, password)
	}
	f.mu.Lock()
	f.requests = append(f.requests, path)
	answer, instead := f.answers[path], f.instead
	f.mu.Unlock()
	if instead != nil {
		instead(w, r)
		return
	}
	if answer == "" {
		w.WriteHeader(http.StatusNotFound)
	}
	io.WriteString(w, cmp.Or(answer, `{"error_code":40403,"message":"Schema not found"}`))
}

func (f *fixture) set(path, answer string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.answers[path] = answer
}

func (f *fixture) serveWith(instead http.HandlerFunc) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.instead = instead
}

// describe returns a schema that refers to version 1 of some subjects.
func describe(text string, subjects ...string) string {
	var references []string
	for _, s := range subjects {
		references = append(references, fmt.Sprintf(`{"name":%q,"subject":%[1]q,"version":1}`, s))
	}
	return fmt.Sprintf(`{"schema":%q,"references":[%s]}`, text, strings.Join(references, ","))
}

// addSchema makes a schema version 1 of the subject s.
func (f *fixture) addSchema(id schema.ID, text string, references ...string) {
	path := fmt.Sprint("/schemas/ids/", id)
	f.set(path, describe(text, references...))
	f.set(path+"/versions", `[{"subject":"s","version":1}]`)
	f.set(path+"/versions?deleted=true", `[{"subject":"s","version":1}]`)
}

func (f *fixture) addReferenced(subject, text string, references ...string) {
	f.set("/subjects/"+subject+"/versions/1?deleted=true", describe(text, references...))
}

// expect looks an ID up in any cached state.
func (f *fixture) expect(id schema.ID, want error) {
	f.Helper()
	f.expectSince(id, time.Time{}, want)
}

func (f *fixture) expectSince(id schema.ID, since time.Time, want error) {
	f.Helper()
	if k, err := f.Find(f.Context(), schema.Name{ID: id}, since); !errors.Is(err, want) || (err == nil && k.ID != id) {
		f.Errorf("schema %d: got %v, want %v", id, err, want)
	}
}

// expectRequests counts those since its last call, including the ones in the background.
func (f *fixture) expectRequests(want int) {
	f.Helper()
	synctest.Sleep(100 * time.Millisecond)
	f.mu.Lock()
	defer f.mu.Unlock()
	if len(f.requests) != want {
		f.Errorf("got %d requests, want %d: %.500s", len(f.requests), want, fmt.Sprint(f.requests))
	}
	f.requests = nil
}

func (f *fixture) expectUses(want ...registry.Use) {
	f.Helper()
	k, err := f.Find(f.Context(), schema.Name{ID: 1}, time.Time{})
	if err != nil {
		f.Fatal(err)
	}
	if got := slices.Collect(k.Uses); !slices.Equal(got, want) {
		f.Errorf("got %v, want %v", got, want)
	}
}

func respond(status int, body string) http.HandlerFunc {
	return func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Location", "http://other.invalid/")
		w.WriteHeader(status)
		io.WriteString(w, body)
	}
}

func hang(_ http.ResponseWriter, r *http.Request) { <-r.Context().Done() }

func TestCachedSchemaAndCachedMissMakeNoRequest(t *testing.T) {
	withRegistry(t, func(f *fixture) {
		began := time.Now()
		for _, requests := range []int{requestsPerLookup + 1, 0} {
			for _, since := range []time.Time{{}, began} {
				f.expectSince(1, since, nil)
				f.expectSince(2, since, registry.ErrSchemaNotFound)
			}
			f.expectRequests(requests)
		}
		f.addSchema(2, `"long"`)
		f.expect(2, registry.ErrSchemaNotFound)
		f.expectSince(2, time.Now(), nil)
	})
}

func TestOldSubjectsAreRefreshedInTheBackground(t *testing.T) {
	withRegistry(t, func(f *fixture) {
		use := registry.Use{Subject: "s", Version: registry.Version{Number: 1, ID: 1}}
		f.expectUses(use)
		f.set("/schemas/ids/1/versions", `[]`)
		synctest.Sleep(maxAge + time.Second)
		f.expectUses(use)
		f.expectRequests(2 * requestsPerLookup)
		use.Deleted = true
		f.expectUses(use)
	})
}

func TestGUIDAndVersionAreFound(t *testing.T) {
	withRegistry(t, func(f *fixture) {
		f.set("/schemas/guids/ab000000-0000-0000-0000-0000000000cd/ids", `[{"context":".","id":1}]`)
		k, err := f.Find(f.Context(), schema.Name{GUID: schema.GUID{0: 0xab, 15: 0xcd}}, time.Time{})
		if err != nil || k.ID != 1 || k.Type != schema.Avro {
			f.Errorf("got %+v, %v; want the Avro schema 1", k, err)
		}
		f.set("/subjects/a%2F..%3Fb/versions/latest", `{"id":1,"version":4,"schema":"\"int\""}`)
		v, err := f.FindVersion(f.Context(), "a/..?b", registry.Latest)
		if err != nil || v != (registry.Version{Number: 4, ID: 1}) {
			f.Errorf("got %+v, %v; want version 4 with ID 1", v, err)
		}
		f.expectRequests(requestsPerLookup + 2)
		for _, subject := range []string{"..", "absent"} {
			if _, err := f.FindVersion(f.Context(), subject, 1); !errors.Is(err, registry.ErrVersionNotFound) {
				f.Errorf("%s: got %v, want ErrVersionNotFound", subject, err)
			}
		}
		f.expectRequests(1)
	})
}

func TestLookupsHaveARateLimit(t *testing.T) {
	withRegistry(t, func(f *fixture) {
		next := schema.ID(1)
		for _, c := range []struct {
			admitted int
			pause    time.Duration
		}{{lookupBurst / 2, time.Second}, {int(time.Second / lookupInterval / 2), time.Hour}, {lookupBurst / 2, 0}} {
			began := time.Now()
			var all sync.WaitGroup
			for range 2 * lookupBurst {
				next++
				name := schema.Name{ID: next}
				all.Go(func() { f.Find(f.Context(), name, time.Time{}) })
			}
			all.Wait()
			f.expectRequests(c.admitted)
			synctest.Sleep(time.Until(began.Add(c.pause)))
		}
	})
}

func TestRefusedLookupIsNeitherAMissNorAnOutage(t *testing.T) {
	withRegistry(t, func(f *fixture) {
		f.expect(1, nil)
		f.addSchema(2, `"long"`)
		for user := range fairshare.UserSets {
			for f.admit(time.Now(), user) == nil {
				continue
			}
		}
		f.expect(1, nil)
		f.expect(2, storage.ErrUnavailable)
		synctest.Sleep(2 * lookupInterval)
		f.expect(2, nil)
	})
}

func TestOneUserLeavesHalfOfTheLookups(t *testing.T) {
	r, now := new(Registry), time.Now()
	for user, want := range []int{lookupBurst / 2, lookupBurst / 2, 0} {
		admitted := 0
		for r.admit(now, user) == nil {
			admitted++
		}
		if admitted != want {
			t.Errorf("user %d got %d lookups, want %d", user, admitted, want)
		}
	}
}

func TestConcurrentCallersShareALookupThatOutlivesThem(t *testing.T) {
	withRegistry(t, func(f *fixture) {
		release := make(chan struct{})
		f.serveWith(func(w http.ResponseWriter, _ *http.Request) {
			<-release
			io.WriteString(w, describe(`"int"`))
		})
		first, cancel := context.WithTimeout(f.Context(), time.Second)
		defer cancel()
		if _, err := f.Find(first, schema.Name{ID: 1}, time.Time{}); !errors.Is(err, storage.ErrUnavailable) {
			f.Error(err)
		}
		var all sync.WaitGroup
		for range 2 * lookupBurst {
			all.Go(func() { f.expect(1, nil) })
		}
		synctest.Wait()
		f.serveWith(nil)
		close(release)
		all.Wait()
		f.expectRequests(requestsPerLookup)
	})
}

func TestCallerDoesNotTakeAMissFromAnEarlierLookup(t *testing.T) {
	withRegistry(t, func(f *fixture) {
		f.serveWith(func(w http.ResponseWriter, r *http.Request) {
			<-time.After(time.Second)
			respond(http.StatusNotFound, `{"error_code":40403}`)(w, r)
		})
		go f.expect(1, registry.ErrSchemaNotFound)
		f.expectRequests(1)
		f.serveWith(nil)
		f.expectSince(1, time.Now(), nil)
	})
}

func TestReferencesComeOnceAndAfterTheirOwn(t *testing.T) {
	withRegistry(t, func(f *fixture) {
		f.addSchema(1, "main", "a", "b")
		f.addReferenced("a", "A", "c")
		f.addReferenced("b", "B", "c")
		f.addReferenced("c", "C", "a") // a cycle
		k, err := f.Find(f.Context(), schema.Name{ID: 1}, time.Time{})
		if err != nil {
			f.Fatal(err)
		}
		want := []schema.Reference{{Name: "c", Text: "C"}, {Name: "a", Text: "A"}, {Name: "b", Text: "B"}}
		if source, _ := k.ReadSource(); source.Text != "main" || !slices.Equal(source.References, want) {
			f.Errorf("got %+v, want Text main and %v", source, want)
		}
		f.expectRequests(requestsPerLookup + len(want))
	})
}

// INV-Y6
func TestUnusableSchemaIsCachedAndIsNoOutage(t *testing.T) {
	half := strings.Repeat("x", schema.LimitBytes.Max/2)
	for name, c := range map[string]struct {
		prepare  func(*fixture)
		want     error
		requests int
	}{
		"large answer": {func(f *fixture) {
			f.set("/schemas/ids/2", describe(`"int"`)+strings.Repeat(" ", maxResponseBytes))
		}, storage.ErrTooLarge, 1},
		"large schema": {func(f *fixture) { f.addSchema(2, half+half+"x", "a") }, storage.ErrTooLarge, 1},
		"large references": {func(f *fixture) {
			f.addSchema(2, half, "a", "b")
			f.addReferenced("a", half)
		}, storage.ErrTooLarge, 2},
		"many references": {func(f *fixture) {
			f.addSchema(2, "x", "0")
			for i := range 2 * schema.LimitReferences.Max {
				f.addReferenced(fmt.Sprint(i), "x", fmt.Sprint(i+1))
			}
		}, storage.ErrTooLarge, 1 + schema.LimitReferences.Max},
		"missing reference": {func(f *fixture) { f.addSchema(2, "x", "a") }, storage.ErrInvalid, 2},
		"forbidden": {func(f *fixture) {
			f.serveWith(respond(http.StatusForbidden, `{"error_code":40301}`))
		}, registry.ErrSchemaNotFound, 1},
	} {
		t.Run(name, func(t *testing.T) {
			withRegistry(t, func(f *fixture) {
				c.prepare(f)
				f.expect(2, c.want)
				f.expect(2, c.want)
				f.expectRequests(c.requests)
				f.serveWith(nil)
				f.expect(1, nil)
			})
		})
	}
}

func TestOutageKeepsCachedSchemasAndEnds(t *testing.T) {
	for name, failure := range map[string]http.HandlerFunc{
		"redirect":         respond(http.StatusTemporaryRedirect, ""),
		"unauthenticated":  respond(http.StatusUnauthorized, `{"error_code":401}`),
		"throttled":        respond(http.StatusTooManyRequests, ""),
		"internal error":   respond(http.StatusInternalServerError, `{"error_code":50001}`),
		"bad gateway":      respond(http.StatusBadGateway, "<html>"),
		"proxy lacks it":   respond(http.StatusNotFound, "404 page not found"),
		"sign-in page":     respond(http.StatusOK, "<html>"),
		"another JSON API": respond(http.StatusOK, `{"status":"ok"}`),
		"cut connection":   func(http.ResponseWriter, *http.Request) { panic(http.ErrAbortHandler) },
		"no answer":        hang,
		"half an answer": func(w http.ResponseWriter, r *http.Request) {
			io.WriteString(w, `{"schema":`)
			w.(http.Flusher).Flush()
			hang(w, r)
		},
	} {
		t.Run(name, func(t *testing.T) { withRegistry(t, func(f *fixture) { f.surviveOutage(failure) }) })
	}
}

func (f *fixture) surviveOutage(failure http.HandlerFunc) {
	f.expect(1, nil)
	f.expectRequests(requestsPerLookup)
	f.addSchema(2, `"long"`)
	f.serveWith(failure)
	synctest.Sleep(2 * maxAge)

	f.expectSince(1, time.Now(), storage.ErrUnavailable)
	f.expectRequests(1)
	f.expect(1, nil)
	f.expect(2, storage.ErrUnavailable)
	if _, err := f.FindVersion(f.Context(), "s", 1); !errors.Is(err, storage.ErrUnavailable) {
		f.Error(err)
	}
	f.expectRequests(0)
	if log := f.logged.String(); strings.Count(log, "\n") != 1 || strings.Contains(log, "secret") {
		f.Errorf("the log has %q", log)
	}

	f.serveWith(nil)
	synctest.Sleep(downTime)
	f.expect(2, nil)
}

// net/http continues to connect after the request has ended, and counts that as a connection.
func TestHangingConnectionsDoNotPreventRecovery(t *testing.T) {
	for name, connect := range map[string]func(context.Context) (net.Conn, error){
		"TCP": func(ctx context.Context) (net.Conn, error) {
			<-ctx.Done()
			return nil, ctx.Err()
		},
		"TLS": func(context.Context) (net.Conn, error) {
			conn, _ := net.Pipe()
			return conn, nil
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				const attempts = 2 * maxConnections
				dials := make(chan struct{}, attempts)
				r := New(Config{URL: "https://localhost"}, func(ctx context.Context, _, _ string) (net.Conn, error) {
					dials <- struct{}{}
					return connect(ctx)
				}, slog.New(slog.DiscardHandler))
				defer r.Close()
				for range attempts {
					r.Find(t.Context(), schema.Name{ID: 1}, time.Time{})
					synctest.Sleep(downTime)
				}
				if len(dials) != attempts {
					t.Errorf("%d lookups made %d connections", attempts, len(dials))
				}
			})
		})
	}
}

func TestCacheDropsTheLeastRecentlyUsed(t *testing.T) {
	withRegistry(t, func(f *fixture) {
		text := strings.Repeat("x", schema.LimitBytes.Max)
		count := maxCachedBytes / len(text)
		for id := range schema.ID(count) {
			f.addSchema(2+id, text)
			f.expect(2+id, nil)
			synctest.Sleep(2 * lookupInterval)
			f.expect(1, nil)
		}
		f.expectRequests((1 + count) * requestsPerLookup)
		f.expectSince(1, time.Now(), nil) // a replaced entry counts once
		f.expect(3, nil)
		f.expectRequests(requestsPerLookup)
		f.expect(2, nil)
		f.expectRequests(requestsPerLookup)
		total := 0
		for e := range f.entries.Values() {
			total += e.bytes
		}
		if total != f.bytes || total > maxCachedBytes {
			f.Errorf("the cache has %d bytes, and counts %d", total, f.bytes)
		}
	})
}

func TestConfigNamesOneURLWithoutCredentials(t *testing.T) {
	for cfg, valid := range map[Config]bool{
		{}: true, {URL: "https://r.example/api", User: "ann", Password: "secret"}: true,
		{User: "ann"}: false, {URL: "r.example:8081"}: false, {URL: "file:///r"}: false,
		{URL: "https://r.example?a=b"}: false, {URL: "https://ann:secret@r.example"}: false,
		{URL: "https://a.example:8081,https://b.example:8081"}: false,
		{URL: "https://a.example/,https://b.example/"}:         false,
	} {
		if err := cfg.Check(); (err == nil) != valid || (err != nil && strings.Contains(err.Error(), "secret")) {
			t.Errorf("%+v: got %v, want success: %t, and no secret", cfg, err, valid)
		}
	}
}
