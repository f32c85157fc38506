package fetch

import (
	"cmp"
	"context"
	"fmt"
	"net/http"
	"strconv"
	"time"

	"google.golang.org/protobuf/encoding/protojson"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/storage"
)

// maxLookupTime is how long the key route starts further scans.
const maxLookupTime = 10 * time.Second

// MountRoutes adds the HTTP routes for the last record of a key and for server-sent events to
// services. s may be nil if the routes are never served.
func MountRoutes(services rpc.Services, s *Service) rpc.Services {
	services.Routes = append(services.Routes, rpc.Route{
		Pattern: "GET /v1/topics/{topic}/keys/{key...}", Limit: storage.LimitGuest, Serve: s.serveKey,
		Fail: func(w http.ResponseWriter, _ *http.Request, err error) { rpc.WriteJSONError(w, err, "") },
	})
	services.EventRoutes = append(services.EventRoutes,
		rpc.EventRoute{Pattern: "GET /v1/topics/{topic}/events", Parse: s.parseEventFeed})
	return services
}

func (s *Service) serveKey(w http.ResponseWriter, r *http.Request, _ func() ([]byte, error)) error {
	ctx := r.Context()
	ticket := admission.From(ctx)
	w.Header().Set("Cache-Control", "no-store")
	record, lost, err := s.lookUpKey(r)
	if err == nil {
		err = ticket.Sending(ctx)
	}
	if err != nil {
		return err
	}
	if lost {
		w.Header().Set(rpc.GapHeader, v1.Gap_LOST.String())
	}
	if record.GetTombstone() {
		return rpc.Fail(v1.Reason_RECORD_NOT_FOUND, map[string]string{"last_id": record.GetId()},
			"this key of topic %s was deleted", r.PathValue("topic"))
	}
	if record == nil {
		return rpc.Fail(v1.Reason_RECORD_NOT_FOUND, nil, "topic %s has no record with this key", r.PathValue("topic"))
	}
	body, err := protojson.Marshal(record)
	if err != nil {
		return fmt.Errorf("encode record: %w", err)
	}
	if !ticket.ReserveResponse(len(body)) { // a slow client holds it
		return fmt.Errorf("no memory for the response: %w", storage.ErrOverloaded)
	}
	w.Header().Set("Content-Type", "application/json")
	w.Header().Set("X-Content-Type-Options", "nosniff")
	_, _ = w.Write(append(body, '\n')) // a failure means that the client has gone
	ticket.Sent(ctx, len(body))
	return nil
}

// lookUpKey is findLastOfKey for a request of the key route.
func (s *Service) lookUpKey(r *http.Request) (_ *v1.FetchedRecord, lost bool, _ error) {
	decode, decodeErr := parseQueryFlag(r, "decode")
	isDecodedKey, keyErr := parseQueryFlag(r, "decoded_key")
	if err := cmp.Or(decodeErr, keyErr); err != nil {
		return nil, false, err
	}
	topic := r.PathValue("topic")
	key := &v1.Payload{Form: &v1.Payload_Data{Data: []byte(r.PathValue("key"))}}
	if isDecodedKey {
		found, err := s.ResolveKey(r.Context(),
			&v1.ResolveKeyRequest{Topic: topic, DecodedKey: key, Encoding: v1.Encoding_TEXT, Decode: decode})
		return found.GetRecord(), len(found.GetGaps()) > 0, err
	}
	return s.findLastOfKey(r.Context(), &v1.ReadLastRequest{
		Topic: topic, Before: r.URL.Query().Get("before"), Count: 1, Encoding: v1.Encoding_TEXT, Decode: decode,
		Filter: &v1.Filter{Key: key},
	})
}

func parseQueryFlag(r *http.Request, name string) (bool, error) {
	text := r.URL.Query().Get(name)
	value, err := strconv.ParseBool(cmp.Or(text, "false"))
	if err != nil {
		return false, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "%s %.40q: want true or false", name, text)
	}
	return value, nil
}

// findLastOfKey returns nil only after it has searched the key's whole history. lost reports that
// the search has passed lost records.
func (s *Service) findLastOfKey(
	ctx context.Context, req *v1.ReadLastRequest,
) (_ *v1.FetchedRecord, lost bool, _ error) {
	ticket, scanned := admission.From(ctx), 0
	for deadline := time.Now().Add(maxLookupTime); ; {
		page, err := s.ReadLast(ctx, req)
		if err != nil {
			return nil, false, err
		}
		scanned += int(page.GetScannedBytes())
		ticket.Charge(scanned)
		lost = lost || len(page.GetGaps()) > 0
		if len(page.GetRecords()) > 0 {
			return page.GetRecords()[0], lost, nil
		}
		if !page.GetHasOlder() {
			return nil, lost, nil
		}
		if _, debt := ticket.Allowance(); debt > 0 || time.Now().After(deadline) {
			return nil, false, rpc.Fail(v1.Reason_UNAVAILABLE, map[string]string{"before": page.GetStartCursor()},
				"the lookup reached its time limit or the caller's read rate before it found the key: "+
					"to continue, pass `before` of this error as a query parameter")
		}
		req.Before = page.GetStartCursor()
	}
}
