// Package provider is Malachi's Terraform provider. It uses the public API, and leaves validation
// to the broker and the broker's validation functions.
//
// Terraform starts it for each plan and apply, and calls it concurrently. It stores nothing on
// disk.
package provider

import (
	"context"

	"github.com/hashicorp/terraform-plugin-framework/datasource"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/provider"
	"github.com/hashicorp/terraform-plugin-framework/provider/schema"
	"github.com/hashicorp/terraform-plugin-framework/providerserver"
	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/types"
)

// Address is the provider's name in Terraform.
const Address = "registry.terraform.io/malachilog/malachi"

// Serve runs the provider until Terraform stops the process.
func Serve(ctx context.Context, version string) error {
	return providerserver.Serve(ctx, func() provider.Provider {
		return malachi{version}
	}, providerserver.ServeOpts{Address: Address})
}

type malachi struct{ version string }

// Metadata implements provider.Provider.
func (m malachi) Metadata(_ context.Context, _ provider.MetadataRequest, resp *provider.MetadataResponse) {
	resp.TypeName, resp.Version = "malachi", m.version
}

// Schema implements provider.Provider.
func (malachi) Schema(_ context.Context, _ provider.SchemaRequest, resp *provider.SchemaResponse) {
	resp.Schema = schema.Schema{
		Description: "Connection settings.",
		Attributes: map[string]schema.Attribute{
			"server": schema.StringAttribute{
				Optional: true, Description: "Comma-separated broker addresses, such as `http://10.0.0.1:4040`. " +
					"Defaults to `MALACHI_SERVER`, or `127.0.0.1:4040`.",
			},
			"tls_ca": schema.StringAttribute{Optional: true, Description: "PEM file with the CAs to trust. " +
				"Defaults to `MALACHI_TLS_CA`, or the system's CAs."},
		},
	}
}

// Configure implements provider.Provider.
func (malachi) Configure(ctx context.Context, req provider.ConfigureRequest, resp *provider.ConfigureResponse) {
	var server, ca types.String
	resp.Diagnostics.Append(req.Config.GetAttribute(ctx, path.Root("server"), &server)...)
	resp.Diagnostics.Append(req.Config.GetAttribute(ctx, path.Root("tls_ca"), &ca)...)
	if resp.Diagnostics.HasError() {
		return
	}
	c := &cluster{}
	if server.IsUnknown() || ca.IsUnknown() {
		c.offlineReason = "server or tls_ca of the provider block is known after the apply"
	} else if attribute, err := c.open(server, ca); err != nil {
		resp.Diagnostics.AddAttributeError(path.Root(attribute), err.Error(), "")
	}
	resp.ResourceData, resp.DataSourceData = c, c
}

// Resources implements provider.Provider.
func (malachi) Resources(context.Context) []func() resource.Resource {
	return []func() resource.Resource{
		func() resource.Resource { return &topic{} }, func() resource.Resource { return &policy{} },
		func() resource.Resource { return &group{} },
	}
}

// DataSources implements provider.Provider.
func (malachi) DataSources(context.Context) []func() datasource.DataSource {
	var out []func() datasource.DataSource
	for _, l := range lists {
		out = append(out, func() datasource.DataSource { return &source{list: l} })
	}
	return out
}
