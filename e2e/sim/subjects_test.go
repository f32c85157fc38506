package sim

import (
	"context"
	"fmt"
	"net/http"
	"reflect"
	"slices"
	"strings"

	"github.com/malachilog/malachi/e2e/sim/model"
	"github.com/malachilog/malachi/internal/schema/schemaclient"
)

// subjectState is all that the registry tells about a subject.
type subjectState struct {
	versions    []schemaclient.Version // with the soft-deleted ones
	live        []int32
	level, mode string
}

func (r *run) readSubject(name string) (s subjectState) {
	ignoreAbsence := func(numbers []int32, err error) ([]int32, error) {
		if schemaclient.HasCode(err, schemaclient.SubjectNotFound) {
			return nil, nil
		}
		return numbers, err
	}
	r.must(r.askRegistry("a subject", func(ctx context.Context, c *schemaclient.Client) error {
		numbers, err := ignoreAbsence(c.ListVersions(ctx, name, true))
		s.versions = make([]schemaclient.Version, len(numbers))
		for i := 0; i < len(numbers) && err == nil; i++ {
			s.versions[i], err = c.GetVersion(ctx, name, numbers[i], true)
		}
		if err == nil {
			s.live, err = ignoreAbsence(c.ListVersions(ctx, name, false))
		}
		if err == nil {
			s.level, err = c.GetCompatibility(ctx, name, true)
		}
		if err == nil {
			s.mode, err = c.GetMode(ctx, name, true)
		}
		return err
	}))
	return s
}

// checkFinalSubjects requires that the subjects that a step has left never change.
func (r *run) checkFinalSubjects() {
	for name, want := range r.finalSubjects {
		if got := r.readSubject(name); !reflect.DeepEqual(got, want) {
			r.violate("schema", "subject %s is %+v, want %+v", name, got, want)
		}
	}
}

// editSubjects is an exercise with two subjects that share schemas, and one that refers to them.
func (r *run) editSubjects(step) string {
	r.heal(nil) // a request that times out can be applied after the next one
	name := r.uniqueName("Shared")
	subjects := []*model.Subject{{Name: name + "-a"}, {Name: name + "-b"}, {Name: name + "-referring"}}
	ids := map[string]int32{}
	for range 40 {
		s := subjects[r.rng.IntN(len(subjects))]
		switch n := r.rng.IntN(16); {
		case n == 0 || (s.ReadOnly && n < 6):
			s.ReadOnly = !s.ReadOnly
			r.must(r.askRegistry("a setting", func(ctx context.Context, c *schemaclient.Client) error {
				return c.SetMode(ctx, s.Name, map[bool]string{false: "READWRITE", true: "READONLY"}[s.ReadOnly], false)
			}))
		case n > 8:
			number, permanently := int32(r.rng.IntN(len(s.Versions)+1)), r.isOneIn(2)
			r.deleteVersion(s.Name, number, permanently)
			s.Delete(number, permanently)
		case s == subjects[2]:
			r.registerReferring(s, subjects[0], name)
		default:
			text := formatOptional(name, fmt.Sprint("f", r.rng.IntN(3)), "int")
			r.registerExactly(s, schemaclient.Schema{Text: text}, nil)
		}
		r.compareSubject(s, ids)
	}
	for _, s := range subjects {
		r.finalSubjects[s.Name] = r.compareSubject(s, ids)
	}
	return ""
}

func formatOptional(record, field, of string) string {
	const format = `{"type":"record","name":%q,"fields":[{"name":%q,"type":["null",%q],"default":null}]}`
	return fmt.Sprintf(format, record, field, of)
}

func (r *run) registerReferring(s, to *model.Subject, record string) {
	if len(to.Versions) == 0 {
		return
	}
	v := to.Versions[r.rng.IntN(len(to.Versions))]
	r.registerExactly(s, schemaclient.Schema{
		Text:       formatOptional("Referring", r.uniqueName("f"), record),
		References: []schemaclient.Reference{{Name: record, Subject: to.Name, Version: v.Number}},
	}, v)
}

func (r *run) registerExactly(s *model.Subject, schema schemaclient.Schema, referred *model.Version) {
	_, err := r.registerOnce(s.Name, schema)
	if want := s.Register(schema.Text, referred); (want != nil) != (err == nil) {
		r.violate("schema", "the registration of %+v in %s has returned %v, want %+v", schema, s.Name, err, want)
	}
}

// compareSubject also requires that a text keeps the ID that it has in ids.
func (r *run) compareSubject(s *model.Subject, ids map[string]int32) subjectState {
	got := r.readSubject(s.Name)
	if !slices.EqualFunc(got.versions, s.Versions, func(v schemaclient.Version, want *model.Version) bool {
		if ids[v.Text] == 0 {
			ids[v.Text] = v.ID
		}
		isDeleted := !slices.Contains(got.live, v.Number)
		return v.Number == want.Number && v.Text == want.Text && v.ID == ids[v.Text] && isDeleted == want.Deleted
	}) {
		r.violate("schema", "subject %s has unexpected versions: %+v", s.Name, got)
	}
	return got
}

// widenings has pairs of schemas of which only the second can read the records of the other.
var widenings = []struct{ of, format, narrow, wide string }{
	{"AVRO", `{"type":"enum","name":"E","symbols":[%s]}`, `"A"`, `"A","B"`},
	{"AVRO", `{"type":"enum","name":"E","symbols":%s}`, `["A","B"]`, `["A","C"],"default":"A"`},
	{"AVRO", `[%s]`, `"null","int"`, `"null","int","string"`},
	{"AVRO", `{"type":"array","items":%s}`, `"float"`, `"double"`},
	{"AVRO", `{"type":"map","values":%s}`, `"long"`, `["null","float"]`},
	{"AVRO", `{"type":"record","name":"R","fields":[{"type":"int",%s}]}`, `"name":"a"`, `"name":"b","aliases":["a"]`},
	{"JSON", `{"type":%s}`, `"integer"`, `"number"`},
	{"JSON", `{"type":"number","minimum":%s}`, `1`, `0`},
	{"JSON", `{"type":"array","items":{"type":"string","maxLength":%s}}`, `1`, `2`},
	{"JSON", `{"enum":[%s]}`, `1`, `1,2`},
	{"JSON", `{"type":"object","properties":{"a":{"type":"string"}}%s}`, `,"required":["a"]`, ``},
	{"JSON", `{"type":"object","additionalProperties":%s}`, `false`, `true`},
	{"PROTOBUF", `syntax = "proto3"; message M {} %s`, ``, `message N {}`},
	{"PROTOBUF", `syntax = "proto3"; message M { oneof o { int32 a = 1; %s } }`, ``, `int32 b = 2;`},
}

// widen requires that the default compatibility level accepts a pair in one order only.
func (r *run) widen(step) string {
	for range 4 {
		pair, subject, widens := widenings[r.rng.IntN(len(widenings))], r.uniqueName("Widening"), r.isOneIn(2)
		first, second := fmt.Sprintf(pair.format, pair.narrow), fmt.Sprintf(pair.format, pair.wide)
		if !widens {
			first, second = second, first
		}
		toSchema := func(text string) schemaclient.Schema { return schemaclient.Schema{Type: pair.of, Text: text} }
		if strings.Contains(first, `"name":"E"`) && r.isOneIn(2) {
			toSchema = r.referToEnum
		}
		_, err := r.registerOnce(subject, toSchema(first))
		r.must(err)
		_, err = r.registerOnce(subject, toSchema(second))
		if (widens && err != nil) || (!widens && !schemaclient.HasCode(err, http.StatusConflict)) {
			r.violate("schema", "the registration of %s after %s has returned %v", second, first, err)
		}
	}
	return ""
}

// referToEnum returns a schema whose own text is the same for every enum with the name E.
func (r *run) referToEnum(text string) schemaclient.Schema {
	subject := r.uniqueName("Enum")
	_, err := r.registerOnce(subject, schemaclient.Schema{Text: text})
	r.must(err)
	return schemaclient.Schema{
		Text:       formatOptional("R", "e", "E"),
		References: []schemaclient.Reference{{Name: "E", Subject: subject, Version: 1}},
	}
}
