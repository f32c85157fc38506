package rest

import (
	"encoding/json/jsontext"
	"encoding/json/v2"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"

	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/registry"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/controlplane/metadata"
)

const (
	// maxValues bounds the JSON values of a request, which take more memory than their text.
	maxValues = 2000
	// decodeCost is the memory that a byte of a request takes in its decoded forms.
	decodeCost = 4
)

// call is one request.
type call struct {
	*server
	request *http.Request
	ticket  *admission.Ticket
	query   url.Values
	body    []byte
	// subject is "" and version is registry.All unless the path has them.
	subject       string
	version       int32
	offset, limit int // limit is negative if there is none

	hasTurn bool // to change the registry
	changed bool // the registry has what the call asked for
}

func (s *server) newCall(r *http.Request, read func() ([]byte, error)) (_ *call, err error) {
	c := &call{
		server: s, request: r, ticket: admission.From(r.Context()), query: r.URL.Query(),
		subject: r.PathValue("subject"), limit: -1,
	}
	if c.subject != "" {
		if err := registry.CheckSubject(c.subject); err != nil {
			return nil, withCode(codeInvalidSubject, err)
		}
	}
	if c.version, err = parseVersion(r.PathValue("version")); err != nil {
		return nil, err
	}
	for name, to := range map[string]*int{"offset": &c.offset, "limit": &c.limit} {
		if text := c.query.Get(name); text != "" {
			if *to, err = strconv.Atoi(text); err != nil || c.offset < 0 {
				return nil, fail(http.StatusBadRequest, "%s is %.50q: want a count", name, text)
			}
		}
	}
	if r.Method != http.MethodPost && r.Method != http.MethodPut {
		return c, nil
	}
	if c.body, err = read(); err != nil {
		return nil, err
	}
	return c, c.ticket.Reserve(r.Context(), decodeCost*len(c.body))
}

func parseVersion(text string) (int32, error) {
	switch number, err := strconv.ParseInt(text, 10, 32); {
	case text == "":
		return registry.All, nil
	case text == "-1" || strings.EqualFold(text, "latest"):
		return registry.Latest, nil
	case err == nil && number > 0:
		return int32(number), nil
	}
	return 0, fail(codeInvalidVersion, "the version is %.50q: want a number from 1 to 2147483647, or latest", text)
}

// isSet reports whether a query parameter is true. Python writes True.
func (c *call) isSet(name string) bool { return strings.EqualFold(c.query.Get(name), "true") }

func (c *call) owner() uint64 { return uint64(metadata.OwnerOf(c.ticket.User())) }

// cutPage applies offset and limit.
func cutPage[T any](c *call, all []T) []T {
	all = all[min(c.offset, len(all)):]
	if c.limit >= 0 {
		all = all[:min(c.limit, len(all))]
	}
	return all
}

// decodeBody decodes the members of the request's object into their targets, of which nil ignores
// one. Any other must be empty, so that nobody relies on a rule that is not enforced.
func (c *call) decodeBody(targets map[string]any) error {
	var b schema.Budget
	if b.CheckJSON(c.body, schema.LimitNesting) != nil || b.Steps() > maxValues {
		return fail(http.StatusBadRequest, "the request has too many JSON values: send the schema as a string")
	}
	var members map[string]jsontext.Value
	if err := json.Unmarshal(c.body, &members); err != nil {
		return fail(http.StatusBadRequest, "the request is not a JSON object: %.300v", err)
	}
	for _, name := range slices.Sorted(maps.Keys(members)) {
		target, known := targets[name]
		if target == nil {
			target = new(any)
		}
		if err := json.Unmarshal(members[name], target); err != nil {
			return fail(http.StatusBadRequest, "the request has an invalid %.50q: %.300v", name, err)
		}
		if !known && !isEmpty(*target.(*any)) {
			return fail(http.StatusUnprocessableEntity,
				"this registry would neither store nor enforce %.50q: remove it from the request", name)
		}
	}
	return nil
}

func isEmpty(value any) bool {
	switch v := value.(type) {
	case map[string]any:
		return !slices.ContainsFunc(slices.Collect(maps.Values(v)), func(member any) bool { return !isEmpty(member) })
	case []any:
		return len(v) == 0
	}
	return value == nil || value == false || value == ""
}
