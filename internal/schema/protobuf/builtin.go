package protobuf

import (
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/descriptorpb"
	"google.golang.org/protobuf/types/known/anypb"
	"google.golang.org/protobuf/types/known/apipb"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/fieldmaskpb"
	"google.golang.org/protobuf/types/known/sourcecontextpb"
	"google.golang.org/protobuf/types/known/structpb"
	"google.golang.org/protobuf/types/known/timestamppb"
	"google.golang.org/protobuf/types/known/typepb"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// standardFiles are listed, because the global registry also has whatever else is in the program.
var standardFiles = []protoreflect.FileDescriptor{
	anypb.File_google_protobuf_any_proto,
	apipb.File_google_protobuf_api_proto,
	descriptorpb.File_google_protobuf_descriptor_proto,
	durationpb.File_google_protobuf_duration_proto,
	emptypb.File_google_protobuf_empty_proto,
	fieldmaskpb.File_google_protobuf_field_mask_proto,
	sourcecontextpb.File_google_protobuf_source_context_proto,
	structpb.File_google_protobuf_struct_proto,
	timestamppb.File_google_protobuf_timestamp_proto,
	typepb.File_google_protobuf_type_proto,
	wrapperspb.File_google_protobuf_wrappers_proto,
}

// findStandardFile returns a copy, or nil.
func findStandardFile(name string) *descriptorpb.FileDescriptorProto {
	for _, f := range standardFiles {
		if f.Path() == name {
			return protodesc.ToFileDescriptorProto(f)
		}
	}
	return nil
}

const (
	proto3        = `syntax = "proto3"; `
	confluentType = proto3 + `package confluent.type; `
	googleType    = proto3 + `package google.type; `
)

// builtInTexts are the other files that Confluent's serializers import without a reference.
var builtInTexts = map[string]string{
	// Custom options are not checked, so these files need not declare them.
	"confluent/meta.proto": proto3 + `package confluent;
		message Meta {
			string doc = 1; map<string, string> params = 2; repeated string tags = 3; repeated Rule rules = 4;
		}
		message Rule { string name = 1; string doc = 2; string expr = 3; string sql = 4; }`,
	"google/protobuf/cpp_features.proto":  proto3,
	"google/protobuf/go_features.proto":   proto3,
	"google/protobuf/java_features.proto": proto3,

	"confluent/type/decimal.proto": confluentType + `
		message Decimal { bytes value = 1; uint32 precision = 2; int32 scale = 3; }`,
	"confluent/type/variant.proto": confluentType + `message Variant { bytes metadata = 1; bytes value = 2; }`,
	// Some clients other than Java's use these paths.
	"confluent/types/decimal.proto": proto3 + `import public "confluent/type/decimal.proto";`,
	"confluent/types/variant.proto": proto3 + `import public "confluent/type/variant.proto";`,

	"google/type/calendar_period.proto": googleType + `
		enum CalendarPeriod {
			CALENDAR_PERIOD_UNSPECIFIED = 0; DAY = 1; WEEK = 2; FORTNIGHT = 3; MONTH = 4; QUARTER = 5; HALF = 6;
			YEAR = 7;
		}`,
	"google/type/color.proto": googleType + `import "google/protobuf/wrappers.proto";
		message Color { float red = 1; float green = 2; float blue = 3; google.protobuf.FloatValue alpha = 4; }`,
	"google/type/date.proto": googleType + `message Date { int32 year = 1; int32 month = 2; int32 day = 3; }`,
	"google/type/datetime.proto": googleType + `import "google/protobuf/duration.proto";
		message DateTime {
			int32 year = 1; int32 month = 2; int32 day = 3;
			int32 hours = 4; int32 minutes = 5; int32 seconds = 6; int32 nanos = 7;
			oneof time_offset { google.protobuf.Duration utc_offset = 8; TimeZone time_zone = 9; }
		}
		message TimeZone { string id = 1; string version = 2; }`,
	"google/type/dayofweek.proto": googleType + `
		enum DayOfWeek {
			DAY_OF_WEEK_UNSPECIFIED = 0; MONDAY = 1; TUESDAY = 2; WEDNESDAY = 3; THURSDAY = 4; FRIDAY = 5;
			SATURDAY = 6; SUNDAY = 7;
		}`,
	"google/type/decimal.proto": googleType + `message Decimal { string value = 1; }`,
	"google/type/expr.proto": googleType + `
		message Expr { string expression = 1; string title = 2; string description = 3; string location = 4; }`,
	"google/type/fraction.proto": googleType + `message Fraction { int64 numerator = 1; int64 denominator = 2; }`,
	"google/type/interval.proto": googleType + `import "google/protobuf/timestamp.proto";
		message Interval { google.protobuf.Timestamp start_time = 1; google.protobuf.Timestamp end_time = 2; }`,
	"google/type/latlng.proto": googleType + `message LatLng { double latitude = 1; double longitude = 2; }`,
	"google/type/localized_text.proto": googleType + `
		message LocalizedText { string text = 1; string language_code = 2; }`,
	"google/type/money.proto": googleType + `
		message Money { string currency_code = 1; int64 units = 2; int32 nanos = 3; }`,
	"google/type/month.proto": googleType + `
		enum Month {
			MONTH_UNSPECIFIED = 0; JANUARY = 1; FEBRUARY = 2; MARCH = 3; APRIL = 4; MAY = 5; JUNE = 6; JULY = 7;
			AUGUST = 8; SEPTEMBER = 9; OCTOBER = 10; NOVEMBER = 11; DECEMBER = 12;
		}`,
	"google/type/phone_number.proto": googleType + `
		message PhoneNumber {
			message ShortCode { string region_code = 1; string number = 2; }
			oneof kind { string e164_number = 1; ShortCode short_code = 2; }
			string extension = 3;
		}`,
	"google/type/postal_address.proto": googleType + `
		message PostalAddress {
			int32 revision = 1; string region_code = 2; string language_code = 3; string postal_code = 4;
			string sorting_code = 5; string administrative_area = 6; string locality = 7; string sublocality = 8;
			repeated string address_lines = 9; repeated string recipients = 10; string organization = 11;
		}`,
	"google/type/quaternion.proto": googleType + `
		message Quaternion { double x = 1; double y = 2; double z = 3; double w = 4; }`,
	"google/type/timeofday.proto": googleType + `
		message TimeOfDay { int32 hours = 1; int32 minutes = 2; int32 seconds = 3; int32 nanos = 4; }`,
}
