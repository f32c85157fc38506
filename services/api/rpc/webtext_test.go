package rpc

import (
	"bytes"
	"context"
	"encoding/base64"
	"encoding/binary"
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/iotest"

	"connectrpc.com/grpchealth"
	"google.golang.org/protobuf/proto"
	"pgregory.net/rapid"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/storage"
)

// echoing responds with the cursor of each request, and then leaves a stream open.
type echoing struct {
	malachiv1connect.UnimplementedFetchServiceHandler
}

func (echoing) Fetch(_ context.Context, req *v1.FetchRequest) (*v1.FetchResponse, error) {
	if req.GetFailOnGap() {
		return nil, Fail(v1.Reason_INVALID_CURSOR, nil, "%s", req.GetCursor())
	}
	return &v1.FetchResponse{Cursor: req.GetCursor()}, nil
}

func (echoing) Subscribe(
	ctx context.Context, req *v1.SubscribeRequest, stream malachiv1connect.FetchServiceSubscribeServerStream,
) error {
	err := stream.Send(&v1.SubscribeResponse{Page: &v1.FetchResponse{Cursor: req.GetCursor()}})
	<-ctx.Done()
	return err
}

func serveEchoes(t *testing.T, budgets admission.Config) (url string) {
	services := Services{Produce: counting{}}.orUnimplemented()
	services.Fetch = echoing{}
	server := httptest.NewServer(Handler(services, Deps{
		Logger: slog.New(slog.DiscardHandler), Health: grpchealth.NewStaticChecker(),
		Admission: admission.New(budgets, admission.Deps{}),
	}))
	t.Cleanup(server.Close)
	return server.URL
}

func encodeTextFrame(t *testing.T, m proto.Message) string {
	data, err := proto.Marshal(m)
	if err != nil {
		t.Fatal(err)
	}
	prefix := binary.BigEndian.AppendUint32([]byte{0}, uint32(len(data)))
	return base64.StdEncoding.EncodeToString(append(prefix, data...))
}

func TestWebTextReaderJoinsPaddedChunks(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		chunks := rapid.SliceOf(rapid.SliceOf(rapid.Byte())).Draw(t, "chunks")
		var text []byte
		for _, chunk := range chunks {
			text = base64.StdEncoding.AppendEncode(text, chunk)
		}
		r := &webTextReader{
			source: iotest.DataErrReader(iotest.HalfReader(bytes.NewReader(text))),
			text:   make([]byte, 0, rapid.IntRange(quantumChars, 100).Draw(t, "buffer")),
		}
		if got, err := io.ReadAll(r); err != nil || !bytes.Equal(got, bytes.Join(chunks, nil)) {
			t.Fatalf("%s was decoded as %v, %v", text, got, err)
		}
	})
}

func TestWebTextStreamSendsEachMessageWhole(t *testing.T) {
	url := serveEchoes(t, admission.Config{}) + malachiv1connect.FetchServiceSubscribeProcedure
	for _, cursor := range []string{"a", "ab", "abc", strings.Repeat("c", 100_000)} { // every padding
		request := encodeTextFrame(t, &v1.SubscribeRequest{Cursor: cursor})
		res, err := http.Post(url, webTextType+"+proto", strings.NewReader(request))
		if err != nil {
			t.Fatal(err)
		}
		want := encodeTextFrame(t, &v1.SubscribeResponse{Page: &v1.FetchResponse{Cursor: cursor}})
		got, err := io.ReadAll(io.LimitReader(res.Body, int64(len(want))))
		res.Body.Close()
		if kind := res.Header.Get("Content-Type"); string(got) != want || kind != webTextType+"+proto" {
			t.Errorf("got %.40s as %s, %v; want %.40s", got, kind, err, want)
		}
	}
}

func TestWebTextRequestsAreCheckedAfterDecoding(t *testing.T) {
	produce := func(size int) string {
		return encodeTextFrame(t, &v1.ProduceRequest{Batches: [][]byte{make([]byte, size)}})
	}
	const ok, invalid, exhausted = "0", "3", "8"
	for name, c := range map[string]struct {
		body, status, message string
		budget                int64
	}{
		"the largest request": {body: produce(storage.MaxRequestBytes), status: ok},
		"too large":           {body: produce(storage.MaxRequestBytes + framingBytes), status: exhausted},
		"beyond the budget":   {body: produce(2 << 20), status: exhausted, message: "in flight", budget: 1 << 20},
		"binary":              {body: "\x00\x00\x00\x00\x00", status: invalid, message: "base64"},
		"no padding":          {body: "AAAAAAA", status: invalid, message: "base64"},
		"misplaced padding":   {body: "AAAAA=AA", status: invalid, message: "base64"},
		"line breaks":         {body: "\n\n\n\nAAAAAAA=", status: invalid, message: "base64"},
		"trailing garbage":    {body: "AAAAAAA=!", status: invalid, message: "base64"},
		"large and malformed": {body: "!" + produce(4<<20), status: invalid, message: "base64"},
	} {
		url := serveEchoes(t, admission.Config{RequestBytes: c.budget})
		withoutLength := io.MultiReader(strings.NewReader(c.body))
		for _, body := range []io.Reader{strings.NewReader(c.body), withoutLength} {
			res, err := http.Post(url+malachiv1connect.ProduceServiceProduceProcedure, webTextType, body)
			if err != nil {
				t.Fatalf("%s: got %v, want no error", name, err)
			}
			var all strings.Builder // the status is in the header or in the last frame
			res.Header.Write(&all)
			_, err = io.Copy(&all, &webTextReader{source: res.Body, text: make([]byte, 0, webTextReadChars)})
			res.Body.Close()
			got := strings.ToLower(all.String())
			hasStatus := strings.Contains(got, "grpc-status: "+c.status+"\r\n")
			if err != nil || !hasStatus || !strings.Contains(got, c.message) {
				t.Errorf("%s, from a %T: %q, %v", name, body, got, err)
			}
		}
	}
}
