package rpc

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
)

type largeCursors struct {
	malachiv1connect.UnimplementedFetchServiceHandler
}

func (largeCursors) GetCursor(context.Context, *v1.GetCursorRequest) (*v1.GetCursorResponse, error) {
	return &v1.GetCursorResponse{Cursor: strings.Repeat("c", 1<<20)}, nil
}

func TestLargeUnaryResponseHasAContentLength(t *testing.T) {
	handler := Handler(Services{
		Fetch:   largeCursors{},
		Produce: malachiv1connect.UnimplementedProduceServiceHandler{},
		Admin:   malachiv1connect.UnimplementedAdminServiceHandler{},
		Group:   malachiv1connect.UnimplementedGroupServiceHandler{},
	}, Deps{Logger: slog.New(slog.DiscardHandler)})
	server := httptest.NewServer(handler)
	defer server.Close()
	for kind, body := range map[string]string{
		"application/proto": "\n\x01t", "application/proto; charset=utf-8": "\n\x01t", "Application/Proto": "\n\x01t",
		"application/json": `{"topic":"t"}`,
	} {
		url := server.URL + malachiv1connect.FetchServiceGetCursorProcedure
		req, err := http.NewRequestWithContext(t.Context(), http.MethodPost, url, strings.NewReader(body))
		if err != nil {
			t.Fatal(err)
		}
		req.Header = http.Header{"Content-Type": {kind}, "Accept-Encoding": {"identity"}}
		res, err := server.Client().Do(req)
		if err != nil {
			t.Fatal(err)
		}
		got, err := io.ReadAll(res.Body)
		if err := errors.Join(err, res.Body.Close()); err != nil || res.ContentLength < 1<<20 {
			t.Errorf("%s: length %d, %v: %.200s", kind, res.ContentLength, err, got)
		}
	}
}
