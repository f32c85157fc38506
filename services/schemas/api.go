package schemas

import (
	"cmp"
	"context"
	"errors"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/registry"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/storage"
)

// GetSchema implements SchemaService.
func (s *Service) GetSchema(ctx context.Context, req *v1.GetSchemaRequest) (*v1.GetSchemaResponse, error) {
	k, version, err := s.findNamed(ctx, req.GetSchema())
	if err != nil {
		return nil, err
	}
	source, err := k.ReadSource()
	if err != nil {
		return nil, err
	}
	res := &v1.GetSchemaResponse{Id: int32(k.ID), Type: string(k.Type), Text: source.Text, Version: version}
	if at := s.deps.RawBytesTime(); at != storage.Never {
		res.RawBytesTime = rpc.Timestamp(max(at, 1))
	}
	size := len(source.Text)
	for _, r := range source.References {
		res.References = append(res.References, &v1.ReferencedSchema{Name: r.Name, Text: r.Text})
		size += len(r.Text)
	}
	admission.From(ctx).Charge(size)
	return res, nil
}

// EncodeJson implements SchemaService.
func (s *Service) EncodeJson(ctx context.Context, req *v1.EncodeJsonRequest) (*v1.EncodeJsonResponse, error) {
	k, _, err := s.findNamed(ctx, req.GetSchema())
	if err != nil {
		return nil, err
	}
	compiled, err := s.compile(ctx, k)
	if err != nil {
		return nil, err
	}
	compiled = s.gate(ctx, compiled)
	compiled.TypeName = req.GetMessage()
	data, text := schema.AppendPrefix(nil, k.ID), []byte(req.GetJson())
	start := len(data)
	if topic := req.GetKeyOfTopic(); topic != "" {
		key, d := schema.Key{Text: text, Topic: topic}, s.NewDecoder(ctx)
		data, err = key.AppendPayload(data, d, &compiled)
		admission.From(ctx).Charge(d.Steps * schema.StepBytes)
	} else {
		var b schema.Budget
		data, err = compiled.AppendPayload(data, text, compiled.TypeName, &b)
		admission.From(ctx).Charge(b.Steps() * schema.StepBytes)
	}
	if err == nil {
		err = compiled.CheckWritable(data[start:])
	}
	if errors.Is(err, storage.ErrInvalid) {
		return nil, rpc.Fail(v1.Reason_INVALID_RECORD, nil, "the JSON does not fit schema %d: %v", k.ID, err)
	} else if err != nil {
		return nil, err
	}
	return &v1.EncodeJsonResponse{
		Data: data, Id: int32(k.ID), PrefixBytes: int32(schema.CountPrefixBytes(data, k.Type)),
		TypeName: schema.NameType(compiled.Schema, data[start:]),
	}, nil
}

// findNamed returns a schema that the caller may see, and its version if a subject names it.
func (s *Service) findNamed(ctx context.Context, n *v1.SchemaName) (k *Known, version int32, err error) {
	name, subject, since := schema.Name{ID: schema.ID(n.GetId())}, n.GetSubject(), time.Now()
	switch byID, byGUID := name.ID != 0, len(n.GetGuid()) > 0; {
	case subject != "" && !byID && !byGUID && n.GetVersion() >= 0:
		v, err := registry.Version{}, registry.ErrSubjectNotFound
		if MaySee(ctx, subject) {
			v, err = s.registry.FindVersion(ctx, subject, cmp.Or(n.GetVersion(), registry.Latest))
		}
		if errors.Is(err, registry.ErrSubjectNotFound) || errors.Is(err, registry.ErrVersionNotFound) {
			err = rpc.Fail(v1.Reason_SCHEMA_NOT_FOUND, nil,
				"subject %.200q: %v, or the caller has no grant for it", subject, err)
		}
		if err != nil {
			return nil, 0, err
		}
		name.ID, version = v.ID, v.Number
	case subject != "" || byID == byGUID || name.ID < 0 || (byGUID && len(n.GetGuid()) != len(name.GUID)):
		return nil, 0, rpc.Fail(
			v1.Reason_INVALID_ARGUMENT,
			nil,
			"name the schema by one of: a positive `id`, a `guid` of 16 bytes, or a `subject` with an optional `version`",
		)
	}
	copy(name.GUID[:], n.GetGuid())
	k, err = s.find(ctx, name, since, func(k *Known) bool { return subject != "" || k.isVisible(ctx) })
	if errors.Is(err, registry.ErrSchemaNotFound) {
		err = rpc.Fail(v1.Reason_SCHEMA_NOT_FOUND, nil, "%s: %v", name, errHidden)
	}
	return k, version, err
}
