package modules

import (
	"context"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework/datasource"
	datasourceschema "github.com/hashicorp/terraform-plugin-framework/datasource/schema"
	"github.com/hashicorp/terraform-plugin-framework/provider"
	providerschema "github.com/hashicorp/terraform-plugin-framework/provider/schema"
	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/types"
)

// shape is a resource type as far as the modules use it: attributes by type, and blocks. Lower-case
// words are set by the configuration, those after "=" computed.
type shape struct {
	attributes string
	blocks     map[string]shape
}

// aws are resource types of the AWS provider, which cannot be fetched where tests run offline.
// Names and types are those of its documentation.
var aws = map[string]shape{
	"aws_s3_bucket": {attributes: "bucket force_destroy:bool tags:map =arn"},
	"aws_s3_bucket_public_access_block": {
		attributes: "bucket block_public_acls:bool block_public_policy:bool ignore_public_acls:bool " +
			"restrict_public_buckets:bool",
	},
	"aws_s3_bucket_policy": {attributes: "bucket policy"},
	"aws_s3_bucket_server_side_encryption_configuration": {attributes: "bucket", blocks: map[string]shape{"rule": {
		attributes: "bucket_key_enabled:bool",
		blocks: map[string]shape{
			"apply_server_side_encryption_by_default": {attributes: "sse_algorithm kms_master_key_id"},
		},
	}}},
	"aws_s3_bucket_lifecycle_configuration": {
		attributes: "bucket", blocks: map[string]shape{"rule": {attributes: "id status", blocks: map[string]shape{
			"filter":                            {attributes: "prefix"},
			"abort_incomplete_multipart_upload": {attributes: "days_after_initiation:number"},
			"expiration":                        {attributes: "days:number"},
			"transition":                        {attributes: "days:number storage_class"},
			"noncurrent_version_expiration":     {attributes: "noncurrent_days:number"},
		}}},
	},
	"aws_iam_role":             {attributes: "name assume_role_policy tags:map =arn"},
	"aws_iam_role_policy":      {attributes: "name role policy"},
	"aws_iam_instance_profile": {attributes: "name role =arn"},
	"aws_security_group":       {attributes: "name description vpc_id tags:map =arn"},
	"aws_vpc_security_group_ingress_rule": {
		attributes: "security_group_id description cidr_ipv4 referenced_security_group_id ip_protocol " +
			"from_port:number to_port:number",
	},
	"aws_vpc_security_group_egress_rule": {
		attributes: "security_group_id description cidr_ipv4 ip_protocol from_port:number to_port:number",
	},
	"aws_network_interface": {attributes: "subnet_id security_groups:set tags:map =private_ip"},
	"aws_launch_template": {
		attributes: "name image_id instance_type update_default_version:bool user_data tags:map =latest_version:number",
		blocks: map[string]shape{
			"iam_instance_profile": {attributes: "name"},
			"metadata_options":     {attributes: "http_endpoint http_tokens http_put_response_hop_limit:number"},
			"network_interfaces":   {attributes: "device_index:number network_interface_id"},
			"tag_specifications":   {attributes: "resource_type tags:map"},
		},
	},
	"aws_autoscaling_group": {
		attributes: "name availability_zones:set min_size:number max_size:number health_check_type",
		blocks:     map[string]shape{"launch_template": {attributes: "id version"}},
	},
	"aws_lb": {
		attributes: "name internal:bool load_balancer_type subnets:set enable_cross_zone_load_balancing:bool " +
			"tags:map =arn =dns_name",
	},
	"aws_lb_target_group": {
		attributes: "name vpc_id target_type port:number protocol deregistration_delay tags:map =arn",
		blocks: map[string]shape{
			"health_check": {
				attributes: "protocol port path interval:number timeout:number healthy_threshold:number " +
					"unhealthy_threshold:number",
			},
		},
	},
	"aws_lb_target_group_attachment": {attributes: "target_group_arn target_id"},
	"aws_lb_listener": {
		attributes: "load_balancer_arn port:number protocol",
		blocks:     map[string]shape{"default_action": {attributes: "type target_group_arn"}},
	},
}

func (s shape) build(top bool) (map[string]schema.Attribute, map[string]schema.Block) {
	attributes, blocks := map[string]schema.Attribute{}, map[string]schema.Block{}
	if top {
		attributes["id"] = schema.StringAttribute{Computed: true}
	}
	for word := range strings.FieldsSeq(s.attributes) {
		word, computed := strings.CutPrefix(word, "=")
		name, kind, _ := strings.Cut(word, ":")
		switch kind {
		case "bool":
			attributes[name] = schema.BoolAttribute{Optional: !computed, Computed: computed}
		case "number":
			attributes[name] = schema.NumberAttribute{Optional: !computed, Computed: computed}
		case "map":
			attributes[name] = schema.MapAttribute{ElementType: types.StringType, Optional: true}
		case "set":
			attributes[name] = schema.SetAttribute{ElementType: types.StringType, Optional: true}
		default:
			attributes[name] = schema.StringAttribute{Optional: !computed, Computed: computed}
		}
	}
	for name, inner := range s.blocks {
		a, b := inner.build(false)
		blocks[name] = schema.ListNestedBlock{NestedObject: schema.NestedBlockObject{Attributes: a, Blocks: b}}
	}
	return attributes, blocks
}

// stub stands in for the AWS provider: it has its schema, and does nothing.
type stub struct{}

func (stub) Metadata(_ context.Context, _ provider.MetadataRequest, out *provider.MetadataResponse) {
	out.TypeName = "aws"
}

func (stub) Schema(_ context.Context, _ provider.SchemaRequest, out *provider.SchemaResponse) {
	out.Schema.Attributes = map[string]providerschema.Attribute{
		"region": providerschema.StringAttribute{Optional: true},
	}
}

func (stub) Configure(context.Context, provider.ConfigureRequest, *provider.ConfigureResponse) {}

func (stub) DataSources(context.Context) []func() datasource.DataSource {
	return []func() datasource.DataSource{func() datasource.DataSource { return secret{} }}
}

func (stub) Resources(context.Context) (out []func() resource.Resource) {
	for name, s := range aws {
		out = append(out, func() resource.Resource { return thing{name, s} })
	}
	return out
}

type thing struct {
	name  string
	shape shape
}

func (t thing) Metadata(_ context.Context, _ resource.MetadataRequest, out *resource.MetadataResponse) {
	out.TypeName = t.name
}

func (t thing) Schema(_ context.Context, _ resource.SchemaRequest, out *resource.SchemaResponse) {
	out.Schema.Attributes, out.Schema.Blocks = t.shape.build(true)
}

func (thing) Create(context.Context, resource.CreateRequest, *resource.CreateResponse) {}
func (thing) Read(context.Context, resource.ReadRequest, *resource.ReadResponse)       {}
func (thing) Update(context.Context, resource.UpdateRequest, *resource.UpdateResponse) {}
func (thing) Delete(context.Context, resource.DeleteRequest, *resource.DeleteResponse) {}

type secret struct{}

func (secret) Metadata(_ context.Context, _ datasource.MetadataRequest, out *datasource.MetadataResponse) {
	out.TypeName = "aws_secretsmanager_secret"
}

func (secret) Schema(_ context.Context, _ datasource.SchemaRequest, out *datasource.SchemaResponse) {
	out.Schema.Attributes = map[string]datasourceschema.Attribute{
		"name": datasourceschema.StringAttribute{Required: true},
		"arn":  datasourceschema.StringAttribute{Computed: true},
	}
}

func (secret) Read(context.Context, datasource.ReadRequest, *datasource.ReadResponse) {}
