// Package rest serves the built-in schema registry with the REST API of Confluent's.
//
//   - rest.go has the routes, and request.go and errors.go what they share.
//   - visible.go decides what a caller may read. The gate's rules cover the rest.
//   - read.go, register.go, delete.go and settings.go have the handlers.
//   - find.go finds a schema by its content.
//
// Every answer comes from a linearizable read, except a schema that is found by its ID. The package
// starts no goroutines.
package rest

import (
	"context"
	"encoding/json/v2"
	"fmt"
	"log/slog"
	"net/http"
	"strings"
	"time"

	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/registry"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/schemas"
	"github.com/malachilog/malachi/storage"
	"google.golang.org/protobuf/proto"
)

// The limits of the API. A request has room for a schema that is escaped as a JSON string.
var (
	LimitRequest = storage.Limit{
		Name: "registry_request_bytes", Subject: "request to the schema registry", Unit: "bytes", Max: 2 << 20,
	}
	LimitListed = storage.Limit{
		Name: "registry_listed_bytes", Subject: "list of schemas", Unit: "bytes", Max: 16 << 20,
	}
)

// maxCallTime bounds a call once its request has arrived.
const maxCallTime = 20 * time.Second

// Store holds the registry. See controlplane.Schemas.
type Store interface {
	schemas.Store
	ChangeSchemas(ctx context.Context, plan func(*registry.Table) (*registry.Table, error)) error
}

// Deps are the collaborators of the routes. They may be nil if the routes are never served.
type Deps struct {
	Store   Store
	Schemas *schemas.Service
	Logger  *slog.Logger
}

// A handler returns what is sent as JSON, or a plainText.
type handler func(*call, context.Context) (any, error)

type plainText string

func constant(response any) handler {
	return func(*call, context.Context) (any, error) { return response, nil }
}

var handlers = map[string]handler{
	"GET /contexts":      constant([]string{"."}),
	"GET /schemas/types": constant([]schema.Type{schema.JSON, schema.Protobuf, schema.Avro}),

	"GET /schemas":                   (*call).listSchemas,
	"GET /schemas/guids/{guid}":      (*call).getSchema,
	"GET /schemas/guids/{guid}/ids":  (*call).listIDs,
	"GET /schemas/ids/{id}":          (*call).getSchema,
	"GET /schemas/ids/{id}/schema":   onlyText((*call).getSchema),
	"GET /schemas/ids/{id}/subjects": (*call).listSubjectsOfSchema,
	"GET /schemas/ids/{id}/versions": (*call).listVersionsOfSchema,

	"GET /subjects":                                           (*call).listSubjects,
	"GET /subjects/{subject}/versions":                        (*call).listVersions,
	"GET /subjects/{subject}/versions/{version}":              (*call).getVersion,
	"GET /subjects/{subject}/versions/{version}/schema":       onlyText((*call).getVersion),
	"GET /subjects/{subject}/versions/{version}/referencedby": (*call).listReferrers,

	"POST /subjects/{subject}":                                  (*call).lookUp,
	"POST /subjects/{subject}/versions":                         (*call).register,
	"POST /compatibility/subjects/{subject}/versions":           (*call).checkCompatibility,
	"POST /compatibility/subjects/{subject}/versions/{version}": (*call).checkCompatibility,
	"DELETE /subjects/{subject}":                                (*call).deleteVersions,
	"DELETE /subjects/{subject}/versions/{version}":             (*call).deleteVersions,

	"GET /config":              (*call).getConfig,
	"GET /config/{subject}":    (*call).getConfig,
	"PUT /config":              (*call).putConfig,
	"PUT /config/{subject}":    (*call).putConfig,
	"DELETE /config":           (*call).deleteConfig,
	"DELETE /config/{subject}": (*call).deleteConfig,
	"GET /mode":                (*call).getMode,
	"GET /mode/{subject}":      (*call).getMode,
	"PUT /mode":                (*call).putMode,
	"PUT /mode/{subject}":      (*call).putMode,
	"DELETE /mode":             (*call).deleteMode,
	"DELETE /mode/{subject}":   (*call).deleteMode,
}

// server holds what the calls share.
type server struct {
	Deps
}

// Routes returns the API under /registry, and at the root for clients that drop the path of a URL.
func Routes(deps Deps) (routes []rpc.Route) {
	if deps.Logger == nil {
		deps.Logger = slog.New(slog.DiscardHandler)
	}
	s := &server{Deps: deps}
	add := func(pattern string, h handler) {
		for _, end := range []string{"", "/{$}"} {
			routes = append(routes, rpc.Route{
				Pattern: pattern + end, Limit: LimitRequest, Fail: writeError,
				Serve: func(w http.ResponseWriter, r *http.Request, read func() ([]byte, error)) error {
					return s.serve(w, r, read, h)
				},
			})
		}
	}
	add("GET /registry", constant(struct{}{}))
	for pattern, h := range handlers {
		add(pattern, h)
		add(strings.Replace(pattern, " ", " /registry", 1), h)
	}
	return routes
}

func (s *server) serve(w http.ResponseWriter, r *http.Request, read func() ([]byte, error), h handler) error {
	c, err := s.newCall(r, read)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(r.Context(), maxCallTime)
	defer cancel()
	response, err := h(c, ctx)
	if err != nil {
		return err
	}
	text, isText := response.(plainText)
	body := []byte(text)
	if !isText {
		if body, err = json.Marshal(response); err != nil {
			return fmt.Errorf("encode the response: %w", err)
		}
	}
	if !c.changed { // a change is never refused after it was applied, and its answer is small
		if err := c.ticket.Sending(ctx); err != nil {
			return err
		}
		if !c.ticket.ReserveResponse(len(body)) { // a slow client holds it
			return errNoMemory
		}
	}
	setHeaders(w, r)
	_, _ = w.Write(body) // a failure means that the client has gone
	c.ticket.Sent(ctx, len(body))
	return nil
}

func setHeaders(w http.ResponseWriter, r *http.Request) {
	const preferred = "application/vnd.schemaregistry.v1+json"
	chosen := preferred
	for _, known := range []string{"application/json", "application/vnd.schemaregistry+json", preferred} {
		if strings.Contains(r.Header.Get("Accept"), known) {
			chosen = known
		}
	}
	w.Header().Set("Content-Type", chosen)
	w.Header().Set("Cache-Control", "no-store")
	w.Header().Set("X-Content-Type-Options", "nosniff")
}

// awaitTurn is schemas.Service.AwaitTurn, unless the call has its turn already.
func (c *call) awaitTurn(ctx context.Context) (release func(), _ error) {
	if c.hasTurn {
		return func() {}, nil
	}
	end, err := c.Schemas.AwaitTurn(ctx)
	c.hasTurn = err == nil
	return func() { c.hasTurn = false; end() }, err
}

// change is Store.ChangeSchemas.
func (c *call) change(ctx context.Context, plan func(*registry.Table) (*registry.Table, error)) error {
	release, err := c.awaitTurn(ctx)
	if err != nil {
		return err
	}
	defer release()
	err = c.Store.ChangeSchemas(ctx, func(current *registry.Table) (*registry.Table, error) {
		next, err := plan(current)
		if err == nil && next != current { // an edit repeats the whole subject
			err = c.ticket.ChargeStored(proto.Size(current.PlanEdit(next, 0)))
		}
		return next, err
	})
	c.changed = err == nil
	return err
}

// compiler returns a registry.Compiler that charges the caller, and fails once ctx has ended.
func (c *call) compiler(ctx context.Context) registry.Compiler {
	return func(source *schema.Source) (schema.Schema, error) {
		if err := ctx.Err(); err != nil {
			return nil, err
		}
		c.chargeSource(source)
		compiled, err := c.Schemas.Compile(ctx, source)
		return charged{compiled, c.ticket}, err
	}
}

// chargeSource counts the work of decompressing and hashing a source, and returns its size.
func (c *call) chargeSource(source *schema.Source) int {
	size := len(source.Text)
	for _, r := range source.References {
		size += len(r.Text)
	}
	c.ticket.ChargeWork(size)
	return size
}

// charged counts the compatibility checks of a schema against the caller's rate.
type charged struct {
	schema.Schema
	ticket *admission.Ticket
}

// CheckReads implements schema.Schema.
func (c charged) CheckReads(writer schema.Schema, b *schema.Budget) error {
	defer func() { c.ticket.ChargeWork(b.Steps() * schema.StepBytes) }()
	return c.Schema.CheckReads(writer.(charged).Schema, b)
}
