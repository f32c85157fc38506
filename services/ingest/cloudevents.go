package ingest

// In the binary mode of CloudEvents, the attributes of an event are HTTP headers, and its data is
// the body. It is stored as the Kafka binding of CloudEvents defines, so their SDKs can read it.

import (
	"cmp"
	"fmt"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"unicode/utf8"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

const httpAttributePrefix, kafkaAttributePrefix = "ce-", "ce_"

// isCloudEvent leaves out the structured and the batched mode, whose bodies have all attributes.
func isCloudEvent(r *http.Request) bool {
	return r.Header.Get(httpAttributePrefix+"specversion") != "" &&
		!strings.HasPrefix(mediaType(r), "application/cloudevents")
}

// awaitsReplyEvent reports whether the sender takes a response's body for another event, as Knative
// does. It would count any other body as a failure, and deliver its event again.
func awaitsReplyEvent(r *http.Request) bool {
	for preference := range strings.SplitSeq(strings.Join(r.Header.Values("Prefer"), ","), ",") {
		if strings.EqualFold(strings.TrimSpace(preference), "reply") {
			return true
		}
	}
	return false
}

// serveCloudEvent stores one record, whose value is the body as it was sent.
func (s *service) serveCloudEvent(
	w http.ResponseWriter, r *http.Request, opts options, read func() ([]byte, error),
) error {
	body, err := read()
	if err != nil {
		return err
	}
	var res recordsResponse
	var skipped rejections
	res.Stored, err = s.storeEncoded(r, opts.keyField, func(emit func(batch.Record) error, limit *recordLimit) error {
		record, err := opts.makeRecord(body, limit)
		if err == nil {
			record.Headers = listAttributes(r.Header)
			err = cmp.Or(checkAttributes(record.Headers), limit.check(&record))
		}
		if err == nil {
			err = emit(record)
		}
		if err == nil || isOfRequest(err) {
			return err
		}
		invalid := wrapRecordError("the event", nil, err)
		if !opts.skip {
			return invalid
		}
		skipped = rejections{} // the event may be read twice
		skipped.add(err, func() string { return storage.Text(invalid) })
		return nil
	})
	if err != nil {
		return err
	}
	s.reporter.rejected(r.Context(), r.PathValue("topic"), skipped)
	res.Skipped, res.FirstError = skipped.count(), skipped.first
	res.write(w, r)
	return nil
}

func listAttributes(h http.Header) (out []batch.RecordHeader) {
	for _, name := range slices.Sorted(maps.Keys(h)) {
		attribute, isAttribute := strings.CutPrefix(strings.ToLower(name), httpAttributePrefix)
		if !isAttribute {
			continue
		}
		for _, value := range h[name] {
			out = append(out, batch.RecordHeader{
				Key: []byte(kafkaAttributePrefix + attribute), Value: []byte(decodeAttribute(value)),
			})
		}
	}
	if dataType := h.Get("Content-Type"); dataType != "" {
		out = append(out, batch.RecordHeader{Key: []byte("content-type"), Value: []byte(dataType)})
	}
	return out
}

// checkAttributes refuses what the SDKs of CloudEvents could not read. HTTP libraries send text in
// Latin-1 or another charset, and nothing says which.
func checkAttributes(attributes []batch.RecordHeader) error {
	for _, a := range attributes {
		if !utf8.Valid(a.Value) {
			return fmt.Errorf("the attribute %.100s is not UTF-8: send it percent-encoded, as in M%%C3%%BCller: %w",
				strings.TrimPrefix(string(a.Key), kafkaAttributePrefix), storage.ErrInvalid)
		}
	}
	return nil
}

// decodeAttribute removes the quotes and the percent-encoding of the HTTP binding. Many senders
// do not encode at all, so a value that cannot be decoded stays as it is.
func decodeAttribute(value string) string {
	if len(value) >= 2 && value[0] == '"' && value[len(value)-1] == '"' {
		value = strings.NewReplacer(`\\`, `\`, `\"`, `"`).Replace(value[1 : len(value)-1])
	}
	if decoded, err := url.PathUnescape(value); err == nil && utf8.ValidString(decoded) {
		return decoded
	}
	return value
}
