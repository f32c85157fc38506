// Package eventtest reads server-sent events in tests, by the rules of a browser's EventSource.
package eventtest

import (
	"bufio"
	"io"
	"strings"
)

// Event is a dispatched event.
type Event struct {
	Name  string // "" for an ordinary message
	ID    string // the last ID of the stream
	Retry string // the last reconnection delay of the stream
	Data  string
}

// Reader parses one response.
type Reader struct {
	in   *bufio.Reader
	last Event
}

// NewReader returns a reader of a response's body.
func NewReader(body io.Reader) *Reader { return &Reader{in: bufio.NewReader(body)} }

// Next returns the next event, or false at the end of the stream.
func (r *Reader) Next() (Event, bool) {
	r.last.Name = ""
	var data []string
	for {
		line, err := r.readLine()
		if err != nil {
			return Event{}, false
		}
		if line == "" && data != nil {
			r.last.Data = strings.Join(data, "\n")
			return r.last, true
		}
		field, value, _ := strings.Cut(line, ":")
		value = strings.TrimPrefix(value, " ")
		switch field {
		case "event":
			r.last.Name = value
		case "id":
			r.last.ID = value
		case "retry":
			r.last.Retry = value
		case "data":
			data = append(data, value)
		}
	}
}

// readLine also ends a line at a carriage return, which a broker must never send.
func (r *Reader) readLine() (string, error) {
	var line []byte
	for {
		c, err := r.in.ReadByte()
		if err != nil || c == '\n' || c == '\r' {
			return string(line), err
		}
		line = append(line, c)
	}
}
