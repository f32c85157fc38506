package protobuf

import (
	"encoding/base64"
	"fmt"
	"regexp"
	"strings"
	"text/scanner"

	"github.com/bufbuild/protocompile/parser"
	"github.com/bufbuild/protocompile/reporter"
	"google.golang.org/protobuf/encoding/prototext"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/descriptorpb"

	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/storage"
)

// invalid takes the error of a library, which can quote any bytes of the schema.
func invalid(reason any) error {
	text := strings.ToValidUTF8(fmt.Sprintf("%.1000v", reason), "?")
	return fmt.Errorf("the Protobuf schema is not valid: %s: %w", text, storage.ErrInvalid)
}

// parse returns a file whose names are not resolved yet. Text that declares anything is not base64,
// because it has a semicolon or a brace.
func parse(name, text string, b *schema.Budget) (_ *descriptorpb.FileDescriptorProto, isText bool, err error) {
	if raw, err := base64.StdEncoding.DecodeString(strings.TrimSpace(text)); err == nil {
		parsed, err := parseDescriptor(raw)
		return parsed, false, err
	}
	if err := checkText(text, b); err != nil {
		return nil, true, err
	}
	defer func() {
		if cause := recover(); cause != nil { // as the library's own compiler does
			err = invalid(cause)
		}
	}()
	handler := reporter.NewHandler(nil)
	tree, err := parser.Parse(name, strings.NewReader(text), handler)
	if err != nil {
		return nil, true, explainFailure(text, err)
	}
	// protodesc validates later. The parser would refuse the option map_entry, with which
	// Confluent's Java serializer declares a map.
	result, err := parser.ResultFromAST(tree, false, handler)
	if err != nil {
		return nil, true, explainFailure(text, err)
	}
	return result.FileDescriptorProto(), true, nil
}

var startsEdition2024 = regexp.MustCompile(`^\x{feff}?(?:\s|//.*\n|/\*(?s:.*?)\*/)*edition\s*=\s*["']2024["']`)

// explainFailure takes an error of the parser, which can stumble over the keywords of edition 2024
// before it checks the edition.
func explainFailure(text string, err error) error {
	if startsEdition2024.MatchString(text) {
		return fmt.Errorf("a Protobuf schema in edition 2024 is not supported as text: use edition 2023, "+
			"or register its FileDescriptorProto in base64: %w", storage.ErrInvalid)
	}
	return invalid(err)
}

func parseDescriptor(raw []byte) (*descriptorpb.FileDescriptorProto, error) {
	parsed := new(descriptorpb.FileDescriptorProto)
	err := proto.UnmarshalOptions{
		DiscardUnknown: true,
		Resolver:       new(protoregistry.Types),
		RecursionLimit: schema.LimitNesting.Max,
	}.Unmarshal(raw, parsed)
	switch {
	case err != nil && strings.Contains(err.Error(), "recursion"): // the library exports no such error
		return nil, schema.LimitNesting.Exceeded(0)
	case err != nil || proto.Size(parsed) == 0:
		return nil, invalid("it is base64, but not a FileDescriptorProto")
	}
	return parsed, nil
}

// checkText bounds the nesting, and counts the parser's quadratic costs: it rereads the line up to
// each comment and reserved name, and copies the fields of an option's value for each one that it
// adds.
func checkText(text string, b *schema.Budget) error {
	var s scanner.Scanner
	s.Init(strings.NewReader(text))
	s.Mode = scanner.ScanIdents | scanner.ScanInts | scanner.ScanChars | scanner.ScanStrings | scanner.ScanComments
	s.Error = func(*scanner.Scanner, string) {} // left to the parser
	previous, reserves := rune(0), false
	depth, valueDepth, valueTokens := 0, 0, 0 // valueDepth is 0 outside the braces of an option's value
	for token := s.Scan(); token != scanner.EOF; token = s.Scan() {
		switch token {
		case '{', '[', '<', '(':
			if depth++; depth > schema.LimitNesting.Max {
				return schema.LimitNesting.Exceeded(0)
			}
			if previous == '=' && valueDepth == 0 {
				valueDepth = depth
			}
		case '}', ']', '>', ')':
			if depth = max(depth-1, 0); depth < valueDepth {
				valueDepth, valueTokens = 0, 0
			}
		}
		if valueDepth > 0 {
			valueTokens++
		}
		steps := 1 + valueTokens/8
		reserves = (reserves && token != ';') || (token == scanner.Ident && s.TokenText() == "reserved")
		if token == scanner.Comment || reserves {
			steps += s.Column / 64
		}
		if err := b.Spend(steps); err != nil {
			return err
		}
		if token != scanner.Comment {
			previous = token
		}
	}
	return nil
}

type options interface {
	proto.Message
	GetUninterpretedOption() []*descriptorpb.UninterpretedOption
}

// interpretOptions sets the options of parsed text that have an effect on records, and drops the
// others.
func interpretOptions(to options) error {
	for _, option := range to.GetUninterpretedOption() {
		text := formatOption(option)
		if text == "" {
			continue
		}
		one := to.ProtoReflect().New().Interface()
		reader := prototext.UnmarshalOptions{Resolver: new(protoregistry.Types)}
		if reader.Unmarshal([]byte(text), one) != nil {
			return invalid("cannot apply the option " + text)
		}
		proto.Merge(to, one)
	}
	if m := to.ProtoReflect(); m.IsValid() {
		m.Clear(m.Descriptor().Fields().ByName("uninterpreted_option"))
	}
	return nil
}

// formatOption returns an option in the text format, or "" if it has no effect on records.
func formatOption(option *descriptorpb.UninterpretedOption) string {
	var path []string
	for _, part := range option.GetName() {
		if part.GetIsExtension() {
			return ""
		}
		path = append(path, part.GetNamePart())
	}
	value := option.GetIdentifierValue()
	if option.AggregateValue != nil {
		value = "{" + option.GetAggregateValue() + "}"
	}
	switch name := strings.Join(path, "."); {
	case len(path) == 2 && path[0] == "features":
		return "features {" + path[1] + ": " + value + "}"
	case name == "features", name == "packed", name == "allow_alias", name == "map_entry",
		name == "message_set_wire_format":
		return name + ": " + value
	}
	return ""
}

// plainName returns "" unless the name of an option is one identifier.
func plainName(option *descriptorpb.UninterpretedOption) string {
	if name := option.GetName(); len(name) == 1 && !name[0].GetIsExtension() {
		return name[0].GetNamePart()
	}
	return ""
}

// interpretFieldOptions also sets the JSON name and the default, which only look like options.
func interpretFieldOptions(f *descriptorpb.FieldDescriptorProto, withDefault bool) error {
	for _, option := range f.GetOptions().GetUninterpretedOption() {
		if name := plainName(option); name == "json_name" {
			f.JsonName = new(string(option.GetStringValue()))
		} else if name == "default" && withDefault {
			f.DefaultValue = new(formatDefault(f, option))
		}
	}
	return interpretOptions(f.GetOptions())
}

func formatDefault(f *descriptorpb.FieldDescriptorProto, option *descriptorpb.UninterpretedOption) string {
	switch {
	case option.PositiveIntValue != nil:
		return fmt.Sprint(option.GetPositiveIntValue())
	case option.NegativeIntValue != nil:
		return fmt.Sprint(option.GetNegativeIntValue())
	case option.DoubleValue != nil:
		return strings.ToLower(fmt.Sprint(option.GetDoubleValue()))
	case f.GetType() == descriptorpb.FieldDescriptorProto_TYPE_BYTES:
		var escaped []byte
		for _, b := range option.GetStringValue() {
			escaped = fmt.Appendf(escaped, `\%03o`, b)
		}
		return string(escaped)
	}
	return option.GetIdentifierValue() + string(option.GetStringValue())
}
