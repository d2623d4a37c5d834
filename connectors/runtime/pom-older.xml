<?xml version="1.0" encoding="UTF-8"?>
<!-- Older releases of the servers, which scripts/stack starts on request. pom.xml has the usual ones.
     scripts/local_stack/releases.py pins the versions, and passes one as the property `release`. -->
<project xmlns="http://maven.apache.org/POM/4.0.0"
         xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance"
         xsi:schemaLocation="http://maven.apache.org/POM/4.0.0 http://maven.apache.org/xsd/maven-4.0.0.xsd">
  <modelVersion>4.0.0</modelVersion>
  <groupId>outbox-pipeline</groupId>
  <artifactId>older-runtime</artifactId>
  <version>1</version>
  <packaging>pom</packaging>

  <build>
    <pluginManagement>
      <plugins>
        <plugin>
          <groupId>org.apache.maven.plugins</groupId>
          <artifactId>maven-dependency-plugin</artifactId>
          <version>3.8.1</version>
        </plugin>
      </plugins>
    </pluginManagement>
  </build>

  <profiles>
    <profile>
      <id>kafka</id>
      <dependencies>
        <dependency><groupId>org.apache.kafka</groupId><artifactId>connect-runtime</artifactId><version>${release}</version></dependency>
        <dependency><groupId>org.apache.kafka</groupId><artifactId>kafka_2.13</artifactId><version>${release}</version></dependency>
        <dependency><groupId>org.apache.kafka</groupId><artifactId>connect-json</artifactId><version>${release}</version></dependency>
        <dependency><groupId>org.apache.kafka</groupId><artifactId>connect-transforms</artifactId><version>${release}</version></dependency>
        <!-- Kafka 3 logs through reload4j, which reads log4j.properties. -->
        <dependency><groupId>org.slf4j</groupId><artifactId>slf4j-reload4j</artifactId><version>1.7.36</version></dependency>
      </dependencies>
    </profile>

    <profile>
      <id>debezium</id>
      <dependencies>
        <dependency>
          <groupId>io.debezium</groupId>
          <artifactId>debezium-connector-postgres</artifactId>
          <version>${release}</version>
          <exclusions>
            <exclusion><groupId>org.apache.kafka</groupId><artifactId>*</artifactId></exclusion>
            <exclusion><groupId>org.slf4j</groupId><artifactId>*</artifactId></exclusion>
            <exclusion><groupId>com.fasterxml.jackson.core</groupId><artifactId>*</artifactId></exclusion>
          </exclusions>
        </dependency>
      </dependencies>
    </profile>

    <profile>
      <id>postgres-13</id>
      <dependencies>
        <dependency><groupId>io.zonky.test.postgres</groupId><artifactId>embedded-postgres-binaries-${postgres.platform}</artifactId><version>${release}</version></dependency>
      </dependencies>
    </profile>
  </profiles>
</project>
