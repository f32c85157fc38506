// Package codec is the binary protobuf codec that brokers and the SDK use with Connect. It avoids
// copying each `bytes` field out of a received message, for any message type. Encoding, and
// messages without bytes fields, use the protobuf library.
//
// Connect reclaims its receive buffer as soon as the codec returns. By default the codec copies the
// message once, and the bytes fields alias that copy. If the HTTP handler is wrapped in Lending,
// the codec instead keeps the buffer and gives Connect a spare. If the RPC handler then calls
// Recycle, the payload is neither copied nor allocated.
//
// The package imports no other Malachi package, so both the services and the SDK can use it.
package codec

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"sync"

	"connectrpc.com/connect/v2/connectproto"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
)

// Codec is a connect.StableCodec named "proto". It is safe for concurrent use. Pass it to
// connecthttp.WithCodecs before the JSON codec.
//
// Decoded bytes fields share one backing array and have no spare capacity. Retaining one field
// retains the whole message.
type Codec struct {
	*connectproto.BinaryCodec
	plans sync.Map // protoreflect.FullName -> plan
}

// New returns a codec.
func New() *Codec { return &Codec{BinaryCodec: connectproto.NewBinaryCodec()} }

// UnmarshalRead decodes one message. src is what Connect passes: the received bytes in a
// *bytes.Buffer; any other reader is read to its end.
func (c *Codec) UnmarshalRead(ctx context.Context, src io.Reader, msg any) error {
	m, ok := msg.(proto.Message)
	if !ok {
		return fmt.Errorf("decode message: %T is not a protobuf message", msg)
	}
	p := c.planFor(m.ProtoReflect().Descriptor())
	if len(p) == 0 {
		return c.BinaryCodec.UnmarshalRead(ctx, src, msg)
	}
	buf, lent := src.(*bytes.Buffer)
	if !lent {
		data, err := io.ReadAll(src)
		if err != nil {
			return err // unwrapped, because Connect compares its errors by identity
		}
		buf = bytes.NewBuffer(data)
	}
	proto.Reset(m)
	if !p.hasBytesField(buf.Bytes()) {
		return proto.UnmarshalOptions{Merge: true}.Unmarshal(buf.Bytes(), m)
	}
	data := buf.Bytes()
	switch {
	case !lent: // ours already
	case !takeBuffer(ctx, buf):
		data = bytes.Clone(data)
	}
	return p.decode(data, m)
}

// plan lists, by number, the fields that are decoded without copying: bytes fields, and messages
// that contain some. Oneofs and maps are left to the protobuf library.
type plan map[protowire.Number]step

type step struct {
	field protoreflect.FieldDescriptor
	inner plan
}

func (c *Codec) planFor(d protoreflect.MessageDescriptor) plan {
	if p, ok := c.plans.Load(d.FullName()); ok {
		return p.(plan)
	}
	p := makePlan(d, nil)
	c.plans.Store(d.FullName(), p)
	return p
}

func makePlan(d protoreflect.MessageDescriptor, above []protoreflect.FullName) plan {
	for _, name := range above {
		if name == d.FullName() {
			return nil // a message within itself: the library decodes the inner ones
		}
	}
	above = append(above, d.FullName())
	p := plan{}
	for i := range d.Fields().Len() {
		f := d.Fields().Get(i)
		switch {
		case f.ContainingOneof() != nil || f.IsMap():
		case f.Kind() == protoreflect.BytesKind:
			p[f.Number()] = step{field: f}
		case f.Kind() == protoreflect.MessageKind:
			if inner := makePlan(f.Message(), above); len(inner) > 0 {
				p[f.Number()] = step{field: f, inner: inner}
			}
		}
	}
	return p
}

// consumeField cuts the first field off data. value is set only for length-delimited fields.
func consumeField(data []byte) (num protowire.Number, field, value, rest []byte, err error) {
	num, typ, n := protowire.ConsumeTag(data)
	if n < 0 {
		return 0, nil, nil, nil, protowire.ParseError(n)
	}
	if typ == protowire.BytesType {
		v, m := protowire.ConsumeBytes(data[n:])
		if m < 0 {
			return 0, nil, nil, nil, protowire.ParseError(m)
		}
		return num, data[:n+m], v[:len(v):len(v)], data[n+m:], nil
	}
	m := protowire.ConsumeFieldValue(num, typ, data[n:])
	if m < 0 {
		return 0, nil, nil, nil, protowire.ParseError(m)
	}
	return num, data[:n+m], nil, data[n+m:], nil
}

// hasBytesField reports whether data has a bytes field in the plan. It returns false for malformed
// data, so that the library reports the error.
func (p plan) hasBytesField(data []byte) bool {
	for len(data) > 0 {
		num, _, value, rest, err := consumeField(data)
		if err != nil {
			return false
		}
		if s, ok := p[num]; ok && value != nil && (s.inner == nil || s.inner.hasBytesField(value)) {
			return true
		}
		data = rest
	}
	return false
}

// decode merges data into m. Its bytes fields alias data.
func (p plan) decode(data []byte, m proto.Message) error {
	r := m.ProtoReflect()
	var others []byte
	for len(data) > 0 {
		num, field, value, rest, err := consumeField(data)
		if err != nil {
			return fmt.Errorf("decode %s: %w", r.Descriptor().FullName(), err)
		}
		data = rest
		s, ok := p[num]
		switch {
		case !ok || value == nil: // another field, or one of this number with a type that the library calls unknown
			others = append(others, field...)
		case s.inner != nil && s.field.IsList():
			e := r.Mutable(s.field).List().AppendMutable()
			err = s.inner.decode(value, e.Message().Interface())
		case s.inner != nil:
			err = s.inner.decode(value, r.Mutable(s.field).Message().Interface())
		case s.field.IsList():
			r.Mutable(s.field).List().Append(protoreflect.ValueOfBytes(value))
		default:
			r.Set(s.field, protoreflect.ValueOfBytes(value))
		}
		if err != nil {
			return err
		}
	}
	if len(others) == 0 {
		return nil
	}
	// Strings and numbers are copied out of others, so it may go.
	return proto.UnmarshalOptions{Merge: true}.Unmarshal(others, m)
}
