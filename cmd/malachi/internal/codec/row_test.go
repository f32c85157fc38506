package codec

import (
	"strings"
	"testing"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/formats"
)

func TestCellsGetTheTypesOfTheirFields(t *testing.T) {
	for _, c := range []struct {
		kind          schema.Type
		text, message string
		rows          map[string]string // the decoded record, or a part of the error
	}{
		{schema.Avro, `{"type":"record","name":"R","fields":[
			{"name":"n","type":"long"}, {"name":"s","type":"string","default":"-"},
			{"name":"b","type":["null","boolean"]}, {"name":"d","type":"double","default":2},
			{"name":"e","type":["null",{"type":"enum","name":"E","symbols":["A"]}]},
			{"name":"t","type":["null",{"type":"int","logicalType":"date"}]}]}`, "", map[string]string{
			`{"n":"9007199254740993","s":"007","b":"TRUE","d":" -01.5","e":"A","t":"1970-01-02"}`: `{"n":9007199254740993,"s":"007","b":true,"d":-1.5,"e":"A","t":"1970-01-02"}`,
			`{"n":"+007.0","s":"","b":"","d":"","e":"","t":""}`:                                   `{"n":7,"s":"","b":null,"d":2,"e":null,"t":null}`,
			`{"n":"0","s":"true","b":"0","d":"NaN","t":"1970/01/02"}`:                             `{"n":0,"s":"true","b":false,"d":"NaN","e":null,"t":"1970-01-02"}`,
			`{"n":"1","t":"46085"}`: "unknown unit in the date field t",
			`{"n":""}`:              "field n: it is missing",
			`{"n":"1,\"s\":\"x\""}`: "field n: want a value of type long",
			`{"n":"1.000"}`:         "has 1.000 in the integer field n",
			`{"n":"1","x":""}`:      `has no field "x"`,
		}},
		{schema.Avro, `{"type":"record","name":"R","fields":[
			{"name":"at","type":["null",{"type":"long","logicalType":"timestamp-millis"}]},
			{"name":"local","type":["null",{"type":"long","logicalType":"local-timestamp-micros"}]}]}`, "", map[string]string{
			`{"at":"1772618400"}`:                      "--raw-times",
			`{"local":"1772618400001"}`:                "--raw-times",
			`{"at":"1.77262E+12"}`:                     "--raw-times",
			`{"at":"1772618400001"}`:                   `"2026-03-04T10:00:00.001Z"`,
			`{"at":"2026-03-04 11:00:00+01"}`:          `"2026-03-04T10:00:00Z"`,
			`{"at":"946684800000"}`:                    `"2000-01-01T00:00:00Z"`,
			`{"at":"-315619199999"}`:                   `"1960-01-01T00:00:00.001Z"`,
			`{"at":"202603041000"}`:                    "--raw-times",
			`{"at":"1772618400001000"}`:                "--raw-times",
			`{"at":"20260304"}`:                        "--raw-times",
			`{"at":"null","local":"2026-03-04 10:00"}`: `{"at":null,"local":"2026-03-04T10:00:00"}`,
			`{"local":"2026-03-04 11:00:00+01"}`:       "field local: ",
		}},
		{schema.Protobuf, `syntax = "proto3"; package shop; message First {}
			message R { int32 n = 1; string s = 2; bool is_paid = 3; repeated int32 all = 4; E e = 5; }
			enum E { A = 0; B = 1; }`, "R", map[string]string{
			`{"n":"07","s":"1","is_paid":"1","all":"[1, 2]","e":"B"}`: `{"n":7,"s":"1","is_paid":true,"all":[1,2],"e":"B"}`,
			`{"n":"1.23457E+5"}`: "integer field n",
			`{"n":"","s":"x","isPaid":"True","all":"","e":""}`: `"s":"x","is_paid":true`,
		}},
		{schema.Protobuf, `syntax = "proto2"; message R { required bool b = 1; optional int32 n = 2; }`, "",
			map[string]string{`{"b":"true","n":""}`: `{"b":true}`}},
		{schema.JSON, `{"type":"object","required":["n","o"],"properties":{
			"n":{"type":"integer"}, "o":{"type":["number","null"]}, "b":{"type":"boolean"},
			"s":{"type":"string","maxLength":2}, "u":{"type":["integer","boolean"]}}}`, "", map[string]string{
			`{"s":"12","n":"1","o":"2.50","b":"false","u":"3","x":"4"}`: `{"s":"12","n":1,"o":2.50,"b":false,"u":3,"x":"4"}`,
			`{"n":"1","o":"","b":"","s":"","u":""}`:                     `{"n":1,"o":null,"s":""}`,
			`{"n":"1.000","o":""}`:                                      "integer field n",
			`{"n":"one","o":""}`:                                        "field n: ",
		}},
	} {
		compiled, err := formats.Compile(&schema.Source{Type: c.kind, Text: c.text})
		if err != nil {
			t.Fatal(err)
		}
		e := NewRowEncoder(
			&Encoder{Compiled: schema.Compiled{Schema: compiled, ID: 1, Type: c.kind}, Message: c.message},
		)
		for row, want := range c.rows {
			data, err := e.Encode([]byte(row))
			var got []byte
			if err != nil {
				got = []byte(exit.Message(err))
			} else if got, err = compiled.AppendJSON(nil, data[5:], new(schema.Budget)); err != nil {
				t.Fatal(err)
			}
			if !strings.Contains(string(got), want) {
				t.Errorf("%s: %s: got %s, want %s", c.kind, row, got, want)
			}
		}
	}
}
