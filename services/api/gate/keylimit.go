package gate

import (
	"net/http"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	api "github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/storage"
)

// keyRoute returns the last record of the key in its path.
const keyRoute = "GET /v1/topics/{topic}/keys/{key...}"

// keyedRoutes are open to a token with an access.KeyScope, besides the reads that checkReadKeys
// knows. The handlers of the writes check each record (INV-E7), and the other calls say nothing
// about keys. Transactions are closed, because one subject could use up its user's transactional
// IDs.
var keyedRoutes = map[string]bool{
	api.ProduceServiceProduceProcedure:   true,
	"POST /v1/topics/{topic}/records":    true,
	api.ProduceServiceGetRoutesProcedure: true,
	api.FetchServiceGetCursorProcedure:   true,
	api.AccessServiceWhoAmIProcedure:     true,
}

// checkKeys denies a call unless it stays within the keys of the caller's token. It denies routes
// that it does not know, so a new path is closed to such tokens until it is added.
func (p *pass) checkKeys() (err error) {
	switch c := p.caller; {
	case c.Keys == nil || p.request == nil || p.hasCheckedKeys:
		return nil
	case p.rule.flow == reads:
		err = checkReadKeys(c.Keys.Read, p.call.Route, p.request)
	case !keyedRoutes[p.call.Route]:
		err = &access.Denial{Cause: access.NotPermitted, Text: "the token is limited to some keys, so it can only " +
			"read their records, and write them with Produce or the route /v1/topics/TOPIC/records"}
	}
	p.hasCheckedKeys = err == nil // a stream is authorized again for each page
	return err
}

// checkReadKeys denies a read unless its own filter keeps it within the set (INV-K5).
func checkReadKeys(allowed access.KeySet, route string, request any) error {
	var key, prefix []byte
	switch r := request.(type) {
	case *v1.FollowRequest:
		for _, m := range r.GetKeys()[:min(len(r.GetKeys()), storage.LimitFeedKeys.Max)] { // or it fails
			if key, _ = rpc.Bytes(m); !allowed.Covers(key, nil) {
				break
			}
		}
	case interface {
		GetFilter() *v1.Filter
		GetEncoding() v1.Encoding
	}:
		if r.GetEncoding() == v1.Encoding_RAW {
			return &access.Denial{Cause: access.NotPermitted, Text: "the token is limited to some keys, so it " +
				"cannot read whole batches: use an encoding other than RAW, `malachi get`, or Get and History in Go"}
		}
		key, _ = rpc.Bytes(r.GetFilter().GetKey()) // the handler refuses an invalid payload
		prefix, _ = rpc.Bytes(r.GetFilter().GetKeyPrefix())
	case *v1.GetSchemaRequest, *v1.EncodeJsonRequest: // they show no records
		return nil
	case *v1.ResolveKeyRequest: // the handler checks each stored key that it reads
		return nil
	case *http.Request:
		if route == keyRoute {
			key = append([]byte{}, r.PathValue("key")...)
		}
	}
	if allowed.Covers(key, prefix) {
		return nil
	}
	return &access.Denial{Cause: access.NotPermitted, OfKeys: true, Text: "the token is limited to some keys: " +
		"filter by a key or key prefix within the limit that `malachi whoami` shows"}
}
