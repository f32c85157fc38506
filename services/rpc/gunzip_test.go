package rpc

import (
	"log/slog"
	"net/http"
	"net/http/httptest"
	"testing"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/services/rpc/codec"
)

func TestGzipIsChargedAtDecompressedSize(t *testing.T) {
	inv.Covers(t, "INV-O7")
	const size = 1 << 20
	shared := &server{Deps{Logger: slog.New(slog.DiscardHandler), Gate: openGate{}}, newBudget(pageBudget)}
	server := connect.NewServer(shared.intercept)
	malachiv1connect.RegisterProduceServiceHandler(server, counting{})
	mux := http.NewServeMux()
	connecthttp.Mount(mux, server, connecthttp.WithCodecs(binaryCodec{codec.New()}, newJSONCodec()),
		connecthttp.WithCompressors(newGunzip()))
	for _, room := range []int64{size / 2, 4 * size} {
		web := httptest.NewServer(limitBodiesTo(mux, room))
		defer web.Close()
		for name, o := range map[string][]connecthttp.Option{"binary": nil, "json": {connecthttp.WithProtoJSON()}} {
			client := malachiv1connect.NewProduceServiceClient(connect.NewClient(connecthttp.NewTransport(web.Client(),
				web.URL, append(o, connecthttp.WithSendGzip())...)))
			for range 5 { // what was taken comes back
				_, err := client.Produce(t.Context(), &v1.ProduceRequest{
					Topic: "t", Batches: [][]byte{make([]byte, size)},
				})
				if room > size != (err == nil) || err != nil && detailOf(t, err).GetReason() != v1.Reason_OVERLOADED {
					t.Errorf("%s, with room for %d bytes: %v", name, room, err)
				}
			}
		}
	}
}
